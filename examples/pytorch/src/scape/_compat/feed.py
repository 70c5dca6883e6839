# SPDX-License-Identifier: Apache-2.0
"""The calls of 0.4's `scape.feed` and `scape.backward`, on today's classes."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any, cast

import torch

from .._comm.private_groups import PrivateGroups
from .._engine.parameter_set import ParameterSet
from .._model.parameters import Parameter
from .._step import backward
from .._step.gradient_queue import GradientQueue, free_gradient
from .worker import worker_beside

Observer = Callable[[Parameter, torch.Tensor], None]


class Feed(GradientQueue):
    def __init__(
        self, buckets: list[ParameterSet], parameters: list[Parameter], groups: PrivateGroups | None
    ) -> None:
        super().__init__(buckets, parameters, groups)
        if groups is not None:
            self.worker = worker_beside(self._device)

    def take(self, k: int) -> torch.Tensor:
        """A parameter's gradient, as add() needs it."""
        bucket, i = self._slots[k]
        gradient = bucket.table.gradient(i)
        free_gradient(self.parameters[k].tensor)
        return gradient

    def add(self, k: int, gradient: torch.Tensor, last: bool) -> None:  # type: ignore[override]
        """The worker gets `gradient` at once, and not with the next batch."""
        self._add(k, id(self.parameters[k].tensor), gradient, gradient.nbytes, last)
        self._submit()


class _ObservedFeed:
    """A Feed as the queue that today's hooks expect."""

    def __init__(self, feed: Feed, observers: list[Observer]) -> None:
        self._queue, self._observers = feed, observers

    def __getattr__(self, name: str) -> Any:
        return getattr(self._queue, name)

    def add(self, k: int, last: bool) -> None:
        gradient = self._queue.take(k)
        for observer in self._observers:
            observer(self._queue.parameters[k], gradient)
        self._queue.add(k, gradient, last)

    def add_fresh(self, k: int, tensor: torch.Tensor, gradient: torch.Tensor, last: bool) -> None:
        self.add(k, last)


class BackwardHooks(backward.BackwardHooks):
    def __init__(
        self, feed_for: Callable[[torch.Tensor], Feed | None], observers: list[Observer]
    ) -> None:
        super().__init__(self._observed_feed_for)
        self._plain_feed_for, self.observers = weakref.WeakMethod(feed_for), observers

    def watch(self, parameters: Iterable[Parameter]) -> None:  # type: ignore[override]
        feed = self._queue
        try:
            super().watch(cast(GradientQueue, SimpleNamespace(parameters=parameters)))
        finally:
            self._queue = feed

    def end_step(self) -> None:
        self.end_passes()
        self._queue = None

    def has_taken(self, tensors: Iterable[torch.Tensor] | int) -> bool:
        """Whether one of the tensors is a parameter of a step that has begun. Today's guards ask
        with an id."""
        if isinstance(tensors, int):
            return super().has_taken(tensors)
        return any(self.is_in_step(id(tensor)) for tensor in tensors)

    def _observed_feed_for(self, tensor: torch.Tensor) -> GradientQueue | None:
        if (feed_for := self._plain_feed_for()) is None or (feed := feed_for(tensor)) is None:
            return None
        return cast(GradientQueue, _ObservedFeed(feed, self.observers))
