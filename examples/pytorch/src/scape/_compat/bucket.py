# SPDX-License-Identifier: Apache-2.0
"""The calls of 0.4's `scape.engine`, `scape.bucket` and `scape.listing`, on today's classes.

Today's step also calls these objects, so an override takes its arguments as well.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from .. import _core
from .._engine import engine, parameter_set
from .._engine.parameter_set import Held, ParameterSet
from .._model.groups import Settings
from .._model.parameters import Parameter
from .._step import group_tracker
from .._step.group_tracker import Groups


class Engine(engine.Engine):
    def add_gradient(self, i: int, gradient: torch.Tensor | None, last: bool) -> None:
        """`last` may come in any order here, so the buckets are sent by the step's check()."""
        if gradient is not None:
            self.add_gradients({i: gradient})

    def read_all(self, states: list[torch.Tensor]) -> engine.Validated:
        """Like read_own, for the states of any number of ranks, which are resharded."""
        loaded = _core.read_all(self.core, self.stream(), states)
        return loaded.calls, loaded.restore


class Bucket(ParameterSet):
    def start_engine(self, options: dict[str, Any], groups: Sequence[Settings]) -> None:
        super().start_engine(options, groups)
        self.engine.__class__ = Engine

    def add_gradient(self, i: int, gradient: torch.Tensor | None, last: bool) -> None:
        """Collective if `last`, which must come for the parameters from the last to the first."""
        if gradient is not None:
            self.add_gradients({i: gradient})
        if last:
            self.complete_from(i)

    def select(self, wait_for_masks: bool = False) -> None:
        super().select()
        if wait_for_masks:
            self.engine.core.wait_for_masks(self.engine.stream())

    def update(  # type: ignore[override]
        self, frozen: Sequence[int] | Held, still: Sequence[int] = (), wait_for_masks: bool = False
    ) -> None:
        super().update(frozen if isinstance(frozen, Held) else Held(frozen, still), wait_for_masks)


def sort_into_buckets(
    parameters: Sequence[Parameter], order: Sequence[Parameter] | None = None
) -> list[list[Parameter]]:
    return parameter_set.sort_into_sets(parameters, order)


class GroupTracker(group_tracker.GroupTracker):
    def expect_frozen(self) -> None:
        if self.new_tensors():
            raise RuntimeError(
                "scape: a parameter needs a gradient that needed none when the optimizer was made; "
                "make a new optimizer after unfreezing parameters"
            )

    def follow(self, groups: Groups) -> str | None:
        """Also describes an added parameter, which today's optimizers accept."""
        before = {p for tensors in self._lists for p in tensors}
        if (unknown := super().follow(groups)) is not None:
            return unknown
        added = set(self.new_tensors()) - before
        places = ((g, i, p) for g, each in enumerate(groups) for i, p in enumerate(each["params"]))
        return next((f"parameter {i} of group {g}" for g, i, p in places if p in added), None)


class Listing(GroupTracker):
    def __init__(
        self, groups: Groups, buckets: Sequence[ParameterSet], local: Sequence[Parameter] = ()
    ) -> None:
        super().__init__(groups, buckets, local)
