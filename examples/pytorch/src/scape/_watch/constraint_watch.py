# SPDX-License-Identifier: Apache-2.0
"""Finds the damped matrices that a script keeps masking, clamping or renormalizing.

At a constrained minimum the gradient is not zero. Damping mixes that gradient into the
unconstrained directions of each row, so training converges to a different point. Lookahead, weight
noise, weight decay and one-time edits do not shift the minimum, and must not cost their damping.
"""

import random
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from .._engine.parameter_set import ParameterSet
from .._model.parameters import Parameter
from .weight_sample import Sampler, Slot

TENSORS, ELEMENTS = 16, 256  # Each step samples this many matrices, and this many elements of each.
# A matrix counts as constrained once either statistic of _Evidence reaches its threshold here.
PROJECTIONS, REVERSALS = 5, 10
# Edits below this fraction of the mean absolute weight are ignored as rounding error, such as
# remains after adding and subtracting a perturbation.
ROUNDING = 2.0**-19
# An edit is weight decay if all but this fraction of it scales the whole matrix.
UNEVEN = 0.05
# After CALM_STEPS steps without an edit, only the fraction CALM_SHARE of the steps is sampled.
CALM_STEPS, CALM_SHARE = 256, 1 / 8
_BEFORE, _STEPPED, _EDITED = range(3)


def _is_decay(weights: torch.Tensor, edit: torch.Tensor) -> bool:
    rest = edit - weights * ((edit * weights).sum() / weights.square().sum())
    rounding = torch.finfo(torch.float32).eps * weights.norm()
    return bool(rest.norm() <= UNEVEN * edit.norm() + rounding)


@dataclass
class _Evidence:
    """What the samples of one matrix have shown.

    Attributes:
        projections: the edits that looked like a mask, a clamp or a rescaling, less the others.
        edits: the number of consecutive recent samples that showed an edit.
        reversals: a CUSUM statistic of how clearly those edits undo part of the preceding weight
            update. It grows by at most 1 per edit, and stays near 0 for noise.
    """

    projections: int = 0
    edits: int = 0
    reversals: float = 0

    def add_unedited(self) -> None:
        self.edits = self.reversals = 0

    def add(self, before: torch.Tensor, stepped: torch.Tensor, edited: torch.Tensor) -> None:
        step, edit, weights = stepped - before, edited - stepped, stepped.abs()
        sizes, mean = edit.abs(), weights.mean()
        changed = sizes > ROUNDING * mean
        if not changed.any() or _is_decay(stepped, edit):  # A reset to zero counts as decay.
            self.add_unedited()
            return
        self.edits += 1
        masks = 2 * (edited[changed] == 0).sum() > changed.sum()
        spares_small_weights = sizes[weights < 0.3 * mean].mean() < 0.35 * sizes.mean()
        is_projection = masks or spares_small_weights
        self.projections = max(self.projections + (1 if is_projection else -1), 0)
        cosine = float(((edit * step).sum() / (edit.norm() * step.norm())).nan_to_num(0))
        deviations = -cosine * len(edit) ** 0.5
        self.reversals = max(self.reversals + min((deviations - 0.5) / 2, 1), 0)

    def is_certain(self) -> bool:
        return self.projections >= PROJECTIONS or self.reversals >= REVERSALS

    def is_likely(self) -> bool:
        # Allow one edit fewer, because this matrix may not have been sampled yet in this round.
        return self.projections > 0 or self.edits >= REVERSALS - 1


class ConstraintWatch:
    """Detects constraints by sampling a few matrices before a step, after it, and before the next.

    The matrices take turns in random order, so that periodic edits cannot always fall between
    samples. Only constrained() waits for the device.
    """

    def __init__(self, sets: Sequence[ParameterSet], steps: int) -> None:
        """Allocates room for the samples of `steps` steps between two calls of constrained()."""
        self._sampler = Sampler(sets, TENSORS, ELEMENTS)
        self._samples = self._sampler.new_samples(steps, 3)
        # For each fully sampled step, the matrices that it sampled.
        self._complete: list[list[Slot]] = []
        self._waiting: list[Slot] = []
        self._current: list[Slot] = []
        self._random, self._shift, self._phase = random.Random(0), 0, _BEFORE
        self._evidence: dict[Slot, _Evidence] = defaultdict(_Evidence)
        self._step = self._last_edit = 0

    def before_step(self, step: int) -> None:
        self.forget()
        self._step = step
        if step - self._last_edit > CALM_STEPS and self._random.random() >= CALM_SHARE:
            return
        if not self._waiting:
            slots = self._sampler.slots
            self._waiting = [s for s in slots if s.is_trained and s.parameter_set.is_damped(s.i)]
            self._random.shuffle(self._waiting)
        self._current, self._waiting = self._waiting[:TENSORS], self._waiting[TENSORS:]
        self._shift = self._random.getrandbits(40)
        if self._current and len(self._complete) < len(self._samples):
            self._take(_BEFORE)

    def after_step(self) -> None:
        self._take(_STEPPED)

    def after_script(self) -> None:
        if self._take(_EDITED):
            self._complete.append(self._current)

    def forget(self) -> None:
        """Discards the samples of the current step."""
        self._phase = _BEFORE

    def constrained(self) -> list[Parameter]:
        """Returns all matrices that are probably constrained, but only once one of them certainly
        is. Call it between after_script() and before_step()."""
        complete, self._complete = self._complete, []
        if not complete:
            return []
        samples = self._samples[: len(complete)]
        differs = (samples[:, _STEPPED] != samples[:, _EDITED]).any(-1).tolist()
        if any(map(any, differs)):
            samples, self._last_edit = samples.cpu().float(), self._step
        is_certain, found = False, self._evidence
        for step, slots in enumerate(complete):
            for row, slot in enumerate(slots):
                if differs[step][row]:
                    found[slot].add(*samples[step, :, row, : slot.packed.numel()])
                    is_certain |= found[slot].is_certain()
                elif slot in found:
                    found[slot].add_unedited()
        suspects = self._sampler.slots if is_certain else []
        return [s.parameter for s in suspects if found[s].is_likely()]

    def _take(self, phase: int) -> bool:
        """Takes the step's sample for `phase`. Returns False if a weight is offloaded, or the
        sample of an earlier phase is missing."""
        has_all = phase == self._phase and self._sampler.take(
            self._current, self._samples[len(self._complete), phase], self._shift
        )
        self._phase = phase + 1 if has_all else _BEFORE
        return has_all
