# SPDX-License-Identifier: Apache-2.0
"""Watches for backward passes between the loop over micro_batches() and step().

Such a pass must not get the divisor of the micro-batches. After zero_grad() it begins an ordinary
step, and otherwise step() refuses it. zero_grad() alone keeps the division, because one rank may
discard its gradients and still take the step with the others.
"""

import weakref
from collections.abc import Iterable, Iterator
from functools import partial

import torch
from torch.utils.hooks import RemovableHandle

from .._step.backward import BackwardHooks
from .._step.division import Shares
from .._watch.torch_guards import consumer_of
from .training import Training

LATE_PASS = (
    "scape: a backward pass came after the loop over micro_batches(), and would be scaled like a "
    "micro-batch. Run it inside the loop, or call the optimizer's zero_grad() before it, which "
    "discards the divided batch. A loop that fetches ahead must run one pass per index"
)


class LaterPasses:
    """Lives from the end of one loop until the next step or loop. Deleting it removes its hooks."""

    def __init__(self, training: Training) -> None:
        self._training, self._division = training, training.replica.shares
        self._trainings = training, *training.followers
        self._is_discarded = self._has_run = self._is_ordinary = False
        self._handles: list[RemovableHandle] = []
        self._hooks = [each.hooks for each in self._trainings if each.hooks]
        weakref.finalize(self, _remove, self._handles, self._hooks)
        _name_late_passes(self._hooks, LATE_PASS)
        self._taken = self._gradients_taken()
        # Within a step, the hooks of overlap_backward count the gradients that they take.
        in_step = any(each.replica.in_step for each in self._trainings)
        self._watch(t for t in self._tensors() if not (in_step and id(t) in consumer_of))

    def note_discarded(self) -> None:
        """Call it after the optimizer's zero_grad()."""
        if self._is_current() and not self._is_discarded:
            self._is_discarded = True
            _name_late_passes(self._hooks, None)

    def check(self) -> None:
        """Raises RuntimeError if the step would divide the gradients of a later pass, and warns if
        such a pass has made it an ordinary step."""
        if self._is_ordinary:
            self._training.replica.audit.warn(
                "zero_grad() has discarded a batch of micro_batches(), so the backward passes "
                "after it are summed, as in an ordinary step. To repeat the batch, loop over "
                "micro_batches() again"
            )
        has_run = self._has_run or self._gradients_taken() != self._taken
        if has_run and self._is_current() and not self._is_discarded:
            raise RuntimeError(LATE_PASS)

    def note_gradient(self) -> None:
        self._has_run = True
        if self._is_discarded and self._is_current():
            self._is_ordinary = True
            for each in self._trainings:
                each.replica.set_shares(Shares())

    def _is_current(self) -> bool:
        replica = self._training.replica
        return replica.shares is self._division and not replica.interrupted

    def _gradients_taken(self) -> int:
        return sum(each.gradients_taken() for each in self._hooks)

    def _tensors(self) -> Iterator[torch.Tensor]:
        """Yields the parameters whose gradients get the divisor."""
        for each in self._trainings:
            yield from (p.tensor for p in each.parameters)
            for second in each.replica.second:
                yield from second.parameters()

    def _watch(self, tensors: Iterable[torch.Tensor]) -> None:
        hook = partial(_on_gradient, weakref.ref(self))
        trained = (tensor for tensor in tensors if tensor.requires_grad)
        self._handles += [tensor.register_post_accumulate_grad_hook(hook) for tensor in trained]


def _on_gradient(passes: weakref.ref[LaterPasses], _tensor: torch.Tensor) -> None:
    if (alive := passes()) is not None:
        alive.note_gradient()


def _name_late_passes(hooks: list[BackwardHooks], error: str | None) -> None:
    for each in hooks:
        each.late_pass = error


def _remove(handles: list[RemovableHandle], hooks: list[BackwardHooks]) -> None:
    _name_late_passes(hooks, None)
    for handle in handles:
        handle.remove()
