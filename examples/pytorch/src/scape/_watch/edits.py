# SPDX-License-Identifier: Apache-2.0
"""Watches what a script does to the weights between steps, and warns where that does harm."""

from __future__ import annotations

from collections.abc import Sequence

from .._engine.parameter_set import ParameterSet
from .._model.options import Options
from .audit import PERIOD, Audit, listed
from .constraint_watch import ConstraintWatch
from .weight_watch import WeightWatch

MOST_NAMES = 32


class Edits:
    """Detects a script's edits of the weights between steps, without communication.

    Each step calls after_script(), possibly warn(), before_step() and after_step(), in this order.

    Attributes:
        replacements: with a delay, prevents the pending update from being applied to weights that
            the script has replaced.
    """

    def __init__(self, sets: Sequence[ParameterSet], audit: Audit, options: Options) -> None:
        self._sets, self._audit = sets, audit
        self.replacements = WeightWatch(sets, options.wire == "float32") if options.delay else None
        unread = 1 if sets[0].table.device.type == "cpu" else PERIOD
        self._constraints = ConstraintWatch(sets, unread) if options.damping else None

    def after_script(self, is_last: bool = False) -> None:
        """Looks for edits since the last step. No delayed step may be running in the background.
        `is_last` is true when no training step follows, as in the optimizer's deliver()."""
        if self.replacements is not None:
            skips = [each.engine.skipped for each in self._sets if each.in_flight]
            self.replacements.compare(skips, self._audit.tables.unequal, is_last)
        if self._constraints is not None:
            self._constraints.after_script()

    def before_step(self, step: int) -> None:
        if self._constraints is not None:
            self._constraints.before_step(step)

    def after_step(self) -> None:
        if self.replacements is not None:
            self.replacements.record()
        if self._constraints is not None:
            self._constraints.after_step()

    def forget(self) -> None:
        """Discards the samples of the weights. Call it after loading a state."""
        for watch in self.replacements, self._constraints:
            if watch is not None:
                watch.forget()

    def finds_replaced(self) -> bool:
        """Returns whether the script has replaced the weights since the last step. Waits for the
        device."""
        return self.replacements is not None and self.replacements.finds_replaced()

    def warn(self) -> None:
        """Warns about the harmful edits found so far. Waits for the device."""
        if self.replacements is not None and self.replacements.has_dropped:
            self._audit.warn(
                "the weights were replaced while a delayed step was in flight, so its changes were "
                "left out; call deliver() on all ranks before you replace or edit weights"
            )
        if self.replacements is not None and self.replacements.has_mixed:
            self._audit.warn(
                "deliver() has added the last step to a model that was partly edited or replaced "
                "after that step; call deliver() first if the new values are meant to be final"
            )
        if self._constraints is not None and (names := self._constraints.constrained()):
            self._constraints = None
            self._audit.warn(
                f'set "damping": 0 in the parameter group of {listed(names, MOST_NAMES)}, and of '
                "any other matrix that is masked, clamped or renormalized between steps. With "
                "damping, such a matrix converges to a worse solution than AdamW's",
                "constrained",
            )
