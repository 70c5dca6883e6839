# SPDX-License-Identifier: Apache-2.0
"""Watches what a script does to the weights between steps."""

from collections.abc import Sequence

from .._engine.parameter_set import ParameterSet
from .._model.options import Options
from .audit import PERIOD, Audit
from .constraint_watch import ConstraintWatch
from .weight_sample import Slot
from .weight_watch import WeightWatch


class Edits:
    """Detects a script's edits of the weights between steps, without communication.

    Each step calls after_script(), possibly find_constraints(), before_step() and after_step(), in
    this order.

    Attributes:
        weights: finds the tensors that were edited, and a model that was replaced.
    """

    def __init__(self, sets: Sequence[ParameterSet], audit: Audit, options: Options) -> None:
        self._sets, self._audit = sets, audit
        self.weights = WeightWatch(sets, bool(options.delay), options.wire == "float32")
        unread = 1 if sets[0].table.device.type == "cpu" else PERIOD
        self._constraints = ConstraintWatch(sets, unread) if options.damping else None

    def after_script(self) -> None:
        """Looks for edits since the last step. No delayed step may be running in the background."""
        skips = [each.engine.skipped for each in self._sets if each.in_flight]
        self.weights.compare(skips, self._audit.tables.unequal)
        if self._constraints is not None:
            self._constraints.after_script()

    def before_step(self, step: int) -> None:
        if self._constraints is not None:
            self._constraints.before_step(step)

    def after_step(self) -> None:
        self.weights.record()
        if self._constraints is not None:
            self._constraints.after_step()

    def after_delivery(self, kept: Sequence[Slot]) -> None:
        """Call it after a weight update between steps, which has left `kept` as they were."""
        self.weights.record(kept)
        if self._constraints is not None:
            self._constraints.forget()

    def forget(self) -> None:
        """Discards the samples of the weights. Call it after loading a state."""
        for watch in self.weights, self._constraints:
            if watch is not None:
                watch.forget()

    def find_constraints(self) -> None:
        """Tells the audit of the matrices that damping harms. Waits for the device."""
        if self._constraints is not None:
            self._audit.suspects.update(self._constraints.constrained())
