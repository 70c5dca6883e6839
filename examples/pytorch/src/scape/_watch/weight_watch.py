# SPDX-License-Identifier: Apache-2.0
"""Notices that a script has replaced the weights for which a delayed step was computed."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

import torch

from .._engine.parameter_set import ParameterSet
from .._model.parameters import Parameter
from .weight_sample import Sampler, Slot

TENSORS, ELEMENTS = 16, 512  # A sample has this many tensors, and this many elements of each.
HISTORY = 1 << 15  # The number of sample hashes that are kept. Each step adds two.
# With fewer sampled elements than this, an edit never counts as loading earlier weights, because a
# clamp could restore all their values too.
LEAST_ELEMENTS = 64
UNUSUAL = 4  # An edit is unusual if it is this many times larger than the script's recent edits.


class _Change(NamedTuple):
    """What a script has done to the sample since the last step, as scalars on the device."""

    size: torch.Tensor
    is_wide: torch.Tensor  # At least half of the sampled tensors have changed.
    is_whole: torch.Tensor  # In addition, every sampled tensor that training moves has changed.
    is_load: torch.Tensor  # the values are those of an earlier step, or unrelated to the last ones


def _spread(slots: Sequence[Slot], count: int) -> list[Slot]:
    """Returns at most `count` slots, evenly spaced from the first to the last."""
    count = min(count, len(slots))
    return [slots[j * (len(slots) - 1) // max(count - 1, 1)] for j in range(count)]


def _differing_rows(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    return (a.view(torch.int32) != b.view(torch.int32)).any(1)


class WeightWatch:
    """Compares a sample of the weights at the end of a step with one at the start of the next.

    Weights count as replaced only if the whole model has changed, judged by their values alone.
    Ranks with equal weights therefore agree without communication, even if one rank edits a few
    tensors. Version counters and hooks would not work, because they miss writes through `.data`.

    An average of earlier weights is ambiguous: it may come from Lookahead, or be the final model.
    It counts as an ordinary edit if training continues. In deliver() it counts as a replacement,
    unless the script has made similar edits before. Only finds_replaced() waits for the device.

    Attributes:
        has_dropped: a device flag, set once a step in flight has met replaced weights.
        has_mixed: likewise, once deliver() has added a step to a model that is partly replaced.
    """

    def __init__(self, sets: Sequence[ParameterSet], overwrites: bool) -> None:
        """`overwrites` says that steps send weights instead of weight updates, and thus overwrite a
        script's edits."""
        self._sampler, self._overwrites = Sampler(sets, TENSORS, ELEMENTS), overwrites
        self._then, self._now = self._sampler.new_samples(2)
        device, shape = self._now.device, self._now.view(torch.int32).shape
        random = torch.Generator().manual_seed(0)
        self._factors = torch.randint(1 << 62, shape, generator=random, device="cpu").to(device)
        self._history, self._hashes = self._factors.new_zeros(HISTORY), 0
        # Marks the sampled tensors that changed in the most recent step that changed any.
        self._moving = torch.zeros(len(self._now), dtype=torch.bool, device=device)
        flags = self._moving.new_zeros(4)
        self.has_dropped, self.has_mixed, self._has_moved, self._edits_each_step = flags
        self._usual_size = torch.zeros((), dtype=torch.float32, device=device)
        self._trained: list[Slot] = []
        self._chosen: list[Slot] = []
        # The number of matrices in `_chosen`, where they come first, and its total element count.
        self._matrices = self._elements = 0
        self.forget()

    def forget(self) -> None:
        """Discards the samples after a state is loaded, so that loading the matching weights next
        does not count as a replacement."""
        self._has_then = self._has_now = False
        self._edits_each_step.fill_(True)

    def compare(
        self, skips: Sequence[torch.Tensor], unequal: Collection[Parameter], is_last: bool
    ) -> None:
        """If the script has replaced the weights, sets the flags `skips`, which cancel the pending
        update. Call it before the optimizer updates the weights. The parameters in `unequal` differ
        between ranks, and are ignored."""
        if self._has_now:
            return
        if self._has_then and self._sampler.take(self._chosen, self._now):
            # On the CPU, skip the many small operations of _judge() if nothing has changed.
            if self._now.is_cpu and self._now.equal(self._then):
                self._edits_each_step = self._edits_each_step > self._has_moved
            else:
                self._judge(self._change(), skips, is_last)
            self._has_now = True
        if self._choose(unequal) or not self._has_now:
            self._has_now = bool(self._chosen) and self._sampler.take(self._chosen, self._now)
        self._has_then = False
        self._remember(self._now)

    def record(self) -> None:
        """Samples the weights for the next compare(). Call it after the optimizer's update."""
        self._has_then = self._has_now and self._sampler.take(self._chosen, self._then)
        self._has_now = False
        if self._has_then:
            moved = _differing_rows(self._then, self._now)
            self._has_moved = moved.any()
            self._moving = moved.where(self._has_moved, self._moving)
            self._remember(self._then)

    def finds_replaced(self) -> bool:
        """Whether deliver() would drop the step now. Waits for the device."""
        if not (self._has_then and self._sampler.take(self._chosen, self._now)):
            return False
        return bool(self._is_replacement(self._change(), is_last=True) > self._edits_each_step)

    def _choose(self, unequal: Collection[Parameter]) -> bool:
        """Chooses the tensors to sample, and returns whether the choice has changed. It includes
        1-D tensors, because a replacement changes them whereas most edits do not."""
        trained = [s for s in self._sampler.slots if s.is_trained and s.parameter not in unequal]
        if trained == self._trained:
            return False
        vectors = [slot for slot in trained if slot.packed.dim() < 2]
        matrices = [slot for slot in trained if slot.packed.dim() >= 2]
        matrices = _spread(matrices, TENSORS - min(len(vectors), TENSORS // 2))
        self._trained, self._matrices = trained, len(matrices)
        self._chosen = matrices + _spread(vectors, TENSORS - len(matrices))
        self._elements = sum(slot.packed.numel() for slot in self._chosen)
        self._moving.zero_()[: len(self._chosen)].fill_(True)
        self._edits_each_step.fill_(True)
        return True

    def _change(self) -> _Change:
        now, then = self._now, self._then
        size = (now - then).abs_().nan_to_num_(0).sum(dtype=torch.float32)
        changed = _differing_rows(now, then)
        is_wide = changed.sum() >= (len(self._chosen) + 1) // 2
        is_whole = is_wide & (changed >= self._moving).all()
        signs = now[: self._matrices].sign() * then[: self._matrices].sign()
        is_unrelated = 2 * (signs < 0).sum() > (signs > 0).sum()
        is_load = is_unrelated | (self._history == self._hash(now)).any()
        if self._elements < LEAST_ELEMENTS:
            is_load.zero_()
        return _Change(size, is_wide, is_whole, is_load)

    def _is_replacement(self, change: _Change, is_last: bool) -> torch.Tensor:
        found = (change.is_whole if self._overwrites else change.is_load) > self._edits_each_step
        if is_last:
            found |= change.size > UNUSUAL * self._usual_size
        return found & change.is_whole

    def _judge(self, change: _Change, skips: Sequence[torch.Tensor], is_last: bool) -> None:
        replaced, usual = self._is_replacement(change, is_last), self._usual_size
        for flag in (*skips, self.has_dropped) if skips else ():
            flag.logical_or_(replaced)
        if is_last:
            self.has_mixed |= (change.is_wide > replaced) & (usual == 0)
        self._usual_size = change.size.maximum(usual / 2).where(change.is_wide > replaced, usual)
        self._edits_each_step = change.is_whole | (self._edits_each_step > self._has_moved)

    def _hash(self, sample: torch.Tensor) -> torch.Tensor:
        return (sample.view(torch.int32) * self._factors).sum()

    def _remember(self, sample: torch.Tensor) -> None:
        self._history[self._hashes % HISTORY].copy_(self._hash(sample))
        self._hashes += 1
