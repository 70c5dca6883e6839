# SPDX-License-Identifier: Apache-2.0
"""Follows the learning rates over the steps, on the host, by the rules of the C++ library.

A sharp fall of a rate scales the weights' quantization error: see last_rates.hpp. After a jump of a
rate, delayed steps wait for the network: see rate_jumps.hpp.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import repeat
from typing import Any

from .. import _core
from .._engine.parameter_set import ParameterSet
from .._model.groups import Settings


class ScheduleWatch:
    """One optimizer's history, which outlives a change of ranks or parameters."""

    def __init__(self) -> None:
        # Both lists have one entry per group. The first has its last nonzero rate.
        self._last: list[float] = []
        self._histories: list[_core.RateHistory] = []

    def notes(self) -> dict[str, Any]:
        """Returns what a checkpoint keeps, and what a regroup gives to all ranks."""
        rates = [[last, h.steps, h.level] for last, h in zip(self._last, self._histories)]
        waits = [history.waits for history in self._histories]
        return {**({"rates": rates} if rates else {}), **({"waits": waits} if any(waits) else {})}

    def restore(self, notes: Mapping[str, Any]) -> None:
        rates = notes.get("rates", ())
        self._last = [float(last) for last, _, _ in rates]
        self._histories = [
            _core.RateHistory(level, steps, waits)
            for (_, steps, level), waits in zip(rates, notes.get("waits", repeat(0)))
        ]

    def follow_rates(
        self,
        settings: Sequence[Settings],
        sets: Sequence[ParameterSet],
        wait_for_engines: Callable[[], None],
    ) -> bool:
        """Notes a step's rates, and returns whether that step follows a jump. Call it before each
        step but a flush, which should deliver the quantization error."""
        while len(self._last) < len(settings):
            self._last.append(0.0)
            self._histories.append(_core.RateHistory())
        follows_jump = False
        for g, group in enumerate(settings):
            follows_jump |= self._histories[g].follow(group.lr)
            if (factor := _core.factor_after_fall(self._last[g], group.lr)) != 1:
                wait_for_engines()
                for each in sets:
                    each.scale_quantization_error(g, factor)
            self._last[g] = group.lr or self._last[g]
        return follows_jump
