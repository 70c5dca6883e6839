# SPDX-License-Identifier: Apache-2.0
"""Counts the backward passes of a loop that takes indices of micro_batches() before it needs them.

The iterator then cannot tell which pass is the last, or how long one takes.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any

from .._step.gradient_queue import get_gradient
from .._step.stopwatch import Mark
from .._torch import internals
from .._torch.patches import Patch, wrap
from .training import Training

_counters: weakref.WeakSet[PassCounter] = weakref.WeakSet()


def _run_backward(run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    result = run(*args, **kwargs)
    for counter in [*_counters] if internals.current_graph_task() < 0 else ():
        counter.note_pass()
    return result


def gradient_versions(training: Training) -> list[int]:
    """Returns numbers that change with every backward pass that reaches a parameter."""
    every = training, *training.followers
    gradients = (get_gradient(p.tensor) for each in every for p in each.parameters)
    taken = [each.hooks.gradients_taken() for each in every if each.hooks]
    return taken + [-1 if g is None else internals.version_of(g) for g in gradients]


class PassCounter:
    """Keeps all of a step's passes but the last under no_sync(), and times them.

    Attributes:
        count: the passes so far.
        marks: the stopwatch's marks before the first pass and after each one.
        on_last: is called after the last pass, if it is set.
    """

    def __init__(
        self,
        training: Training,
        passes: int,
        no_sync: AbstractContextManager[None],
        start: Mark,
        mark: Callable[[bool], Mark],
    ) -> None:
        """`mark` makes a mark after a pass, and is told whether that is the last."""
        self._training, self.passes, self._mark = training, passes, mark
        self.count, self.marks = 0, [start]
        self.on_last: Callable[[], None] | None = None
        self._versions, self._held = gradient_versions(training), ExitStack()
        if passes > 1:
            self._held.enter_context(no_sync)
        wrap(Patch.RUN_BACKWARD, _run_backward)
        _counters.add(self)

    def note_zeroed(self) -> None:
        self._versions = gradient_versions(self._training)

    def note_pass(self) -> None:
        before, self._versions = self._versions, gradient_versions(self._training)
        if before == self._versions:
            return
        self.count += 1
        self.marks.append(self._mark(self.count == self.passes))
        if self.count == self.passes - 1:
            self._held.close()
        if self.count == self.passes and self.on_last is not None:
            self.on_last()

    def close(self) -> None:
        self._held.close()
        self.on_last = None
        _counters.discard(self)
