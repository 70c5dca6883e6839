# SPDX-License-Identifier: Apache-2.0
"""The arguments `split` and `tied`, which declare how plain tensors are sharded or shared."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations

import torch
import torch.distributed as dist

from .._comm.topology import ranks_of
from .parallel import is_distributed
from .parameters import Parameter
from .selection import Entry, Selection, entries_of

ByGroup = Mapping[dist.ProcessGroup, Entry | Iterable[Entry]]


def _selections(
    value: ByGroup | None, model: torch.nn.Module | None, option: str
) -> dict[dist.ProcessGroup, Selection]:
    """Resolves the argument `split` or `tied`. Single-rank groups have no effect and are
    omitted."""
    if not isinstance(value, (Mapping, type(None))):
        raise TypeError(
            f"{option} is a {type(value).__name__}, expected a dict from process groups to tensors"
        )
    found = {}
    for group, entries in (value or {}).items():
        if not isinstance(group, dist.ProcessGroup):
            raise TypeError(f"{option} has the key {group!r}, expected a group with this rank")
        selection = Selection(model, entries_of(entries, option), option)
        if group.size() > 1:
            found[group] = selection
    return found


def _share_other_ranks(first: dist.ProcessGroup | None, second: dist.ProcessGroup | None) -> bool:
    return len(set(ranks_of(first)).intersection(ranks_of(second))) > 1


class PlainSharding:
    """The declared sharding and tying of tensors that are not DTensors. The constructor and the
    methods raise TypeError or ValueError for invalid declarations, on this rank only."""

    def __init__(
        self, split: ByGroup | None, tied: ByGroup | None, model: torch.nn.Module | None
    ) -> None:
        self._split = _selections(split, model, "split")
        self._tied = _selections(tied, model, "tied")

    @property
    def split_groups(self) -> list[dist.ProcessGroup]:
        return [*self._split]

    @property
    def tied_groups(self) -> list[dist.ProcessGroup]:
        return [*self._tied]

    def check_groups(
        self, replicas: dist.ProcessGroup | None, pipeline: dist.ProcessGroup | None
    ) -> None:
        """Raises ValueError unless the groups are orthogonal, like the dimensions of one mesh, as
        the gradient norm needs to count each element once. Tied groups must lie within the
        pipeline."""
        named = [("process_group", replicas), *(("a group of split", g) for g in self._split)]
        named += [] if pipeline is None else [("pipeline_group", pipeline)]
        for (name, group), (other_name, other) in combinations(named, 2):
            if _share_other_ranks(group, other):
                raise ValueError(
                    f"{name}, of ranks {list(ranks_of(group))}, and {other_name}, of ranks "
                    f"{list(ranks_of(other))}, share more than this rank"
                )
        for group in self._tied:
            if pipeline is None or not set(ranks_of(pipeline)).issuperset(ranks_of(group)):
                raise ValueError(
                    f"tied has the ranks {list(ranks_of(group))}, which must be in pipeline_group: "
                    "copies stay equal only if their stages clip and skip together"
                )

    def split_over(
        self, tensors: Iterable[torch.Tensor]
    ) -> dict[torch.Tensor, list[dist.ProcessGroup]]:
        """The groups that each tensor is declared to be split over."""
        named = {group: selection.tensors() for group, selection in self._split.items()}
        return {t: [group for group in named if t in named[group]] for t in tensors}

    def names_any(self, tensors: Iterable[torch.Tensor]) -> bool:
        selections = [*self._split.values(), *self._tied.values()]
        return not {t for selection in selections for t in selection.tensors()}.isdisjoint(tensors)

    def mark(self, synced: Sequence[Parameter], rank_local: Sequence[Parameter]) -> None:
        """Sets `split` and `tied` of the parameters."""
        parameters = [*synced, *rank_local]
        split = self.split_over(p.tensor for p in parameters)
        tied = {group: selection.tensors() for group, selection in self._tied.items()}
        for p in parameters:
            groups = [group for group in tied if p.tensor in tied[group]]
            if len(groups) > 1:
                raise ValueError(f"parameter '{p.name}' is tied in two groups; merge them")
            if split[p.tensor] and is_distributed(p.tensor):
                raise ValueError(f"parameter '{p.name}' is a DTensor; leave it out of split")
            p.split, p.tied = split[p.tensor], next(iter(groups), None)
        for p in rank_local:
            if p.split or p.tied is not None:
                raise ValueError(f"parameter '{p.name}' is rank-local, and also split or tied")
