# SPDX-License-Identifier: Apache-2.0
"""Follows the learning rates over the steps, on the host.

A sharp fall of a rate scales the weights' quantization error, as in C++: see last_rates.hpp.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from .. import _core
from .._engine.parameter_set import ParameterSet
from .._model.groups import Settings


class ScheduleWatch:
    """One optimizer's history, which outlives a change of ranks or parameters."""

    def __init__(self) -> None:
        self._last: list[float] = []  # Each group's last nonzero rate.

    def notes(self) -> dict[str, Any]:
        """Returns what a checkpoint keeps."""
        return {"rates": [[last] for last in self._last]} if self._last else {}

    def restore(self, notes: Mapping[str, Any]) -> None:
        self._last = [float(group[0]) for group in notes.get("rates", ())]

    def follow_rates(
        self,
        settings: Sequence[Settings],
        sets: Sequence[ParameterSet],
        wait_for_engines: Callable[[], None],
    ) -> None:
        """Call it before each step but a flush, which should deliver the quantization error."""
        self._last += [0.0] * (len(settings) - len(self._last))
        for g, group in enumerate(settings):
            if not (rate := group.lr):
                continue
            if (factor := _core.factor_after_fall(self._last[g], rate)) != 1:
                wait_for_engines()
                for each in sets:
                    each.scale_quantization_error(g, factor)
            self._last[g] = rate
