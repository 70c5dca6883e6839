# SPDX-License-Identifier: Apache-2.0
"""Notices which weights a script has written to between steps, from a sample of each tensor."""

from collections.abc import Collection, Sequence

import torch

from .._engine.parameter_set import ParameterSet
from .._model.parameters import Parameter
from .._torch.internals import version_of
from .weight_sample import Sampler, Slot

ELEMENTS = 512  # A sample has this many elements of each tensor.
HISTORY = 1 << 15  # The number of sample hashes that are kept. Each step adds two.
# With fewer sampled elements than this, an edit never counts as loading earlier weights, because a
# clamp could restore all their values too.
LEAST_ELEMENTS = 64


def _differing_rows(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    return (a.view(torch.int32) != b.view(torch.int32)).any(1)


class WeightWatch:
    """Compares a sample of the weights at the end of a step with one at the start of the next.

    A delayed step is dropped if the whole model was replaced in between, judged by its values
    alone. Ranks with equal weights therefore agree without communication. Only edited() waits for
    the device.

    Attributes:
        slots: the parameters that are sampled.
        hash: an int64 on the device, of the sample that compare() took; None if there is none.
    """

    def __init__(self, sets: Sequence[ParameterSet], has_delay: bool, overwrites: bool) -> None:
        """`overwrites` says that steps send weights instead of weight updates, and thus overwrite a
        script's edits."""
        tensors = sum(len(each.parameters) for each in sets)
        self._sampler = Sampler(sets, tensors, ELEMENTS)
        self.slots, self._overwrites = self._sampler.slots, overwrites
        self._then, self._now = self._sampler.new_samples(2)
        device, shape = self._now.device, self._now.view(torch.int32).shape
        random = torch.Generator().manual_seed(0)
        self._factors = torch.randint(1 << 62, shape, generator=random, device="cpu").to(device)
        self._history, self._hashes = self._factors.new_zeros(HISTORY if has_delay else 0), 0
        # Marks the sampled tensors that changed in the most recent step that changed any.
        self._moving = torch.zeros(len(self._now), dtype=torch.bool, device=device)
        self._has_moved, self._edits_each_step = self._moving.new_zeros(2)
        self._chosen: list[Slot] = []
        self._versions: list[int] = []  # Those of `slots`, after the last update.
        # The number of matrices in `_chosen`, where they come first, and its total element count.
        self._matrices = self._elements = 0
        self.hash: torch.Tensor | None = None
        self.forget()

    def forget(self) -> None:
        """Discards the samples after a state is loaded, so that loading the matching weights next
        does not count as an edit."""
        self._has_then = self._has_now = False
        self._versions = []
        self._edits_each_step.fill_(True)

    def compare(self, skips: Sequence[torch.Tensor], unequal: Collection[Parameter]) -> None:
        """If the script has replaced the weights, sets the flags `skips`, which cancel the pending
        update. Call it before the optimizer updates the weights. The parameters in `unequal` may
        differ between ranks, and are ignored."""
        if self._has_now:
            return
        has_then, self._has_then = self._has_then > self._choose(unequal), False
        self._has_now = bool(self._chosen) and self._sampler.take(self._chosen, self._now)
        self.hash = self._hash(self._now) if self._has_now else None
        if self.hash is None or not len(self._history):
            return
        # On the CPU, skip the many small operations of _judge() if nothing has changed.
        if has_then and self._now.is_cpu and self._now.equal(self._then):
            self._edits_each_step = self._edits_each_step > self._has_moved
        elif has_then:
            self._judge(self.hash, skips)
        self._remember(self.hash)

    def record(self, still_edited: Collection[Slot] = ()) -> None:
        """Samples the weights for the next compare(). Call it after the optimizer's update, which
        has left the tensors in `still_edited` as the script wrote them."""
        kept = {*still_edited}
        self._versions = [-1 if s in kept else version_of(s.parameter.tensor) for s in self.slots]
        self._has_then = bool(self._chosen) and self._sampler.take(self._chosen, self._then)
        if self._has_then and len(self._history):
            if self._has_now:
                moved = _differing_rows(self._then, self._now)
                self._has_moved = moved.any()
                self._moving = moved.where(self._has_moved, self._moving)
            self._remember(self._hash(self._then))
        self._has_now = False

    def edited(self) -> torch.Tensor:
        """Returns, for each of `slots`, whether the script has written to it since the last update.
        The version counters miss a write through `.data`, which then has to show in the sample."""
        flags = torch.zeros(len(self.slots), dtype=torch.bool, device="cpu")
        if self._has_then and self._sampler.take(self._chosen, self._now):
            rows = dict(zip(self._chosen, _differing_rows(self._now, self._then).tolist()))
            flags |= flags.new_tensor([rows.get(slot, False) for slot in self.slots])
        if self._versions:
            now = (version_of(slot.parameter.tensor) for slot in self.slots)
            flags |= flags.new_tensor([a != b for a, b in zip(now, self._versions)])
        return flags

    def _choose(self, unequal: Collection[Parameter]) -> bool:
        """Chooses the tensors to sample, and returns whether the choice has changed."""
        chosen = [s for s in self.slots if (p := s.parameter).listed and p not in unequal]
        chosen.sort(key=lambda slot: slot.packed.dim() < 2)
        if chosen == self._chosen:
            return False
        self._chosen, self._matrices = chosen, sum(slot.packed.dim() >= 2 for slot in chosen)
        self._elements = sum(slot.packed.numel() for slot in chosen)
        self._moving.zero_()[: len(chosen)].fill_(True)
        self._edits_each_step.fill_(True)
        return True

    def _judge(self, value: torch.Tensor, skips: Sequence[torch.Tensor]) -> None:
        now, then = self._now, self._then
        changed = _differing_rows(now, then)
        # At least half of the tensors have changed, and every one that training moves.
        is_whole = (changed.sum() >= (len(self._chosen) + 1) // 2) & (changed >= self._moving).all()
        # A load gives the values of an earlier step, or ones that are unrelated to the last.
        signs = now[: self._matrices].sign() * then[: self._matrices].sign()
        is_load = (2 * (signs < 0).sum() > (signs > 0).sum()) | (self._history == value).any()
        if self._elements < LEAST_ELEMENTS:
            is_load.zero_()
        replaced = (is_whole if self._overwrites else is_whole & is_load) > self._edits_each_step
        for flag in skips:
            flag.logical_or_(replaced)
        self._edits_each_step = is_whole | (self._edits_each_step > self._has_moved)

    def _hash(self, sample: torch.Tensor) -> torch.Tensor:
        return (sample.view(torch.int32) * self._factors).sum()

    def _remember(self, value: torch.Tensor) -> None:
        self._history[self._hashes % HISTORY].copy_(value)
        self._hashes += 1
