# SPDX-License-Identifier: Apache-2.0
"""Finds the parameters and buffers of which every rank has its own, such as experts."""

from collections.abc import Iterable, Sequence

import torch
import torch.distributed as dist

from .._torch.internals import DDP_IGNORED, DDP_LIST
from .selection import Entry, Selection, full_name, named_tensors, registered_names


def _ignored_by_ddp(model: torch.nn.Module | None) -> dict[str, str]:
    """Maps full tensor names to their entries in DDP's ignore list. The lists of submodules count
    too, because frameworks and PEFT wrap the user's model."""
    return {
        full_name(prefix, name.lstrip(".")): name
        for prefix, module in (() if model is None else model.named_modules())
        for name in getattr(module, DDP_LIST, ())
    }


class RankLocal:
    """The tensors that are not synced, because `rank_local` or DDP's ignore list names them.

    Attributes:
        all_buffers: whether every buffer is rank-local.
    """

    def __init__(
        self, model: torch.nn.Module | None, entries: Sequence[Entry], all_buffers: bool
    ) -> None:
        """Raises ValueError for an entry that `model` lacks."""
        self.model, self.all_buffers = model, all_buffers
        self._selection = Selection(model, entries, "rank_local")
        # Tensors that are synced even though they are in DDP's ignore list.
        self._replicated: set[torch.Tensor] = set()

    def note_replicas(self, trained: list[torch.Tensor], group: dist.ProcessGroup | None) -> None:
        """Overrides DDP's ignore list for experts that are replicated on a subset of the ranks.

        If an optimizer trains only ignored tensors, and its `group` is smaller than the job, its
        purpose must be to sync those tensors.
        """
        some_ranks = dist.get_world_size(group) < dist.get_world_size()
        if some_ranks and self._marked(trained).issuperset(trained):
            self._replicated = set(trained)

    def tensors(self, listed: Iterable[torch.Tensor] = ()) -> set[torch.Tensor]:
        """Returns the rank-local tensors among the model's tensors and the `listed` parameters."""
        found = self._marked(listed) - self._replicated
        if self.all_buffers and self.model is not None:
            found.update(self.model.buffers())
        return found | self._selection.tensors()

    def unknown_marks(self) -> list[str]:
        """Returns the entries of DDP's ignore lists that name no parameter or buffer."""
        marks = _ignored_by_ddp(self.model)
        known = {marks[name].lstrip(".") for name in registered_names(self.model) if name in marks}
        return sorted({entry.lstrip(".") for entry in marks.values()} - known)

    def _marked(self, listed: Iterable[torch.Tensor]) -> set[torch.Tensor]:
        marked = {p for p in listed if getattr(p, DDP_IGNORED, False)}
        if names := _ignored_by_ddp(self.model):
            marked.update(tensor for name, tensor in named_tensors(self.model) if name in names)
        return marked
