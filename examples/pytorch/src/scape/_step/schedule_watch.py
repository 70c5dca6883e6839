# SPDX-License-Identifier: Apache-2.0
"""Follows the learning rates and the trained layers over the steps, on the host.

A sharp fall of a rate scales the weights' quantization error, as in C++: see last_rates.hpp.
Everything else here only warns. docs/results/convergence.md has the measurements.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from .. import _core
from .._engine.parameter_set import ParameterSet
from .._model.groups import Settings
from .._model.parameters import Parameter
from .audit import Audit, listed

# A group counts as trained after this many steps, which a run's first warm-up may use as it likes.
# From then on its rate may grow by SAFE_GROWTH per step, or to JUMP times what that would give.
TRAINED_STEPS, SAFE_GROWTH, JUMP = 100, 1.02, 10
# A group's rate is low on purpose if another's is LOW_RATIO times as high for LOW_STEPS steps.
LOW_RATIO, LOW_STEPS = 30, 32
# A layer's turn is short below this many steps, times 1 / density. Shorter turns than LEAST_TURN
# come from losses that alternate, whose layers keep training.
SHORT_TURN, LEAST_TURN, SHORT_TURNS = 4, 3, 2


class ScheduleWatch:
    """One optimizer's history, which outlives a change of ranks or parameters."""

    def __init__(self) -> None:
        # For each group: its last nonzero rate, its steps, and the highest rate that it is used to.
        self._groups: list[tuple[float, int, float]] = []
        self._low_steps: Counter[int] = Counter()
        # These are keyed by a tensor's id. The first has the step in which it froze or thawed.
        self._turns: dict[int, int] = {}
        self._short_turns: Counter[int] = Counter()
        self._frozen: set[int] = set()
        self._steps = 0

    def notes(self) -> dict[str, Any]:
        """Returns what a checkpoint keeps."""
        return {"rates": self._groups} if self._groups else {}

    def restore(self, notes: Mapping[str, Any]) -> None:
        saved = notes.get("rates", ())
        self._groups = [(float(last), int(steps), float(used)) for last, steps, used in saved]

    def follow_rates(
        self,
        settings: Sequence[Settings],
        sets: Sequence[ParameterSet],
        audit: Audit,
        is_delayed: bool,
        wait_for_engines: Callable[[], None],
    ) -> None:
        """Call it before each step but a flush, which should deliver the quantization error."""
        self._groups += [(0.0, 0, 0.0)] * (len(settings) - len(self._groups))
        for g, (group, (last, steps, used)) in enumerate(zip(settings, self._groups)):
            if not (rate := group.lr):
                continue
            if (factor := _core.factor_after_fall(last, rate)) != 1:
                wait_for_engines()
                for each in sets:
                    each.scale_quantization_error(g, factor)
            most = used * SAFE_GROWTH if steps >= TRAINED_STEPS else math.inf
            if is_delayed and rate > JUMP * most:
                _warn_of_jump(audit, used, rate)
            self._groups[g] = rate, steps + 1, min(max(used, rate), most)

    def check_low_rates(
        self, groups: Sequence[Mapping[str, Any]], sets: Sequence[ParameterSet], audit: Audit
    ) -> None:
        """Warns of a damped group whose rate is far below another's, unless it names `damping`."""
        rates = [last for last, _, _ in self._groups[: len(groups)]]
        highest = max(rates, default=0)
        for g, (rate, group) in enumerate(zip(rates, groups)):
            is_low = 0 < LOW_RATIO * rate <= highest and group.get("damping") is None
            self._low_steps[g] = self._low_steps[g] + 1 if is_low else 0
            if self._low_steps[g] == LOW_STEPS and (names := _damped_in(g, sets)):
                audit.warn(
                    f"group {g} ({listed(names)}) has 1/{highest / rate:.0f} of the highest "
                    "learning rate. At a low rate, damping moves weights up to three times as far "
                    'as AdamW does. To keep AdamW\'s pace, set "damping": 0 in that group; to '
                    f'accept it, set "damping": {sets[0].engine.damping}',
                    "low rate",
                )

    def check_turns(
        self, settings: Sequence[Settings], parameters: Sequence[Parameter], audit: Audit
    ) -> None:
        """Warns of matrices that are frozen again after each element was sent only a few times."""
        self._steps += 1
        frozen = {id(p.tensor) for p in parameters if not p.tensor.requires_grad}
        changed, self._frozen = frozen ^ self._frozen, frozen
        for p in (p for p in parameters if id(p.tensor) in changed) if changed else ():
            key, density = id(p.tensor), settings[p.group].density
            turn, self._turns[key] = self._steps - self._turns.get(key, 0), self._steps
            is_sparse = density < 1 and p.tensor.dim() > 1
            if key in frozen and is_sparse and LEAST_TURN <= turn < SHORT_TURN / density:
                self._short_turns[key] += 1
                if self._short_turns[key] == SHORT_TURNS:
                    audit.warn(
                        f"'{p.name}' trains for only {turn} steps at a time, in which a density of "
                        f"{density} sends each element about {turn * density:.1f} times. That "
                        "costs loss; pass density=1",
                        "short turns",
                    )


def _warn_of_jump(audit: Audit, used: float, rate: float) -> None:
    audit.warn(
        f"the learning rate of a trained model has risen quickly from {used:.2g} to {rate:.2g}. "
        "With the delay it then overshoots, which costs loss; warm up linearly, over 100 steps "
        "for a thirtyfold rise, and in proportion for a larger one",
        "rate jump",
    )


def _damped_in(group: int, sets: Sequence[ParameterSet]) -> list[str]:
    return [
        p.name
        for each in sets
        for i, p in enumerate(each.parameters)
        if p.group == group and p.tensor.requires_grad and each.is_damped(i)
    ]
