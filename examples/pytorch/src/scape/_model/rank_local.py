# SPDX-License-Identifier: Apache-2.0
"""Finds the parameters and buffers of which every rank has its own, such as experts."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
import torch.distributed as dist

from .._torch.internals import DDP_IGNORED, DDP_LIST
from .selection import Entry, Selection, full_name, named_tensors, registered_names


def _ignored_by_ddp(model: torch.nn.Module | None) -> dict[str, str]:
    """The entries of DDP's lists, by their names in `model`. Also of the lists of submodules, since
    frameworks and PEFT wrap the user's model."""
    return {
        full_name(prefix, name.lstrip(".")): name
        for prefix, module in (() if model is None else model.named_modules())
        for name in getattr(module, DDP_LIST, ())
    }


class RankLocal:
    """What the argument `rank_local` and DDP's list name.

    Attributes:
        all_buffers: whether every buffer is rank-local.
    """

    def __init__(
        self, model: torch.nn.Module | None, entries: Sequence[Entry], all_buffers: bool
    ) -> None:
        """Raises ValueError for an entry that `model` lacks."""
        self.model, self.all_buffers = model, all_buffers
        self._selection = Selection(model, entries, "rank_local")
        self._replicated: set[torch.Tensor] = set()  # although DDP ignores them

    def note_replicas(self, trained: list[torch.Tensor], group: dist.ProcessGroup | None) -> None:
        """DDP's list also marks experts that have replicas on some ranks. An optimizer for nothing
        else, with a group of only some ranks, is there to sync them."""
        some_ranks = dist.get_world_size(group) < dist.get_world_size()
        if some_ranks and self._marked(trained).issuperset(trained):
            self._replicated = set(trained)

    def tensors(self, listed: Iterable[torch.Tensor] = ()) -> set[torch.Tensor]:
        """The rank-local ones of the model, and of an optimizer's `listed` parameters."""
        found = self._marked(listed) - self._replicated
        if self.all_buffers and self.model is not None:
            found.update(self.model.buffers())
        return found | self._selection.tensors()

    def unknown_marks(self) -> list[str]:
        """The entries of DDP's lists that name no parameter or buffer."""
        marks = _ignored_by_ddp(self.model)
        known = {marks[name].lstrip(".") for name in registered_names(self.model) if name in marks}
        return sorted({entry.lstrip(".") for entry in marks.values()} - known)

    def _marked(self, listed: Iterable[torch.Tensor]) -> set[torch.Tensor]:
        marked = {p for p in listed if getattr(p, DDP_IGNORED, False)}
        if names := _ignored_by_ddp(self.model):
            marked.update(tensor for name, tensor in named_tensors(self.model) if name in names)
        return marked
