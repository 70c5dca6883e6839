# SPDX-License-Identifier: Apache-2.0
"""Sorts a model's tensors by what an optimizer does with them, and lists what ranks must share."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from .parallel import describe
from .parameters import mark_shared, separate, trained
from .rank_local import RankLocal, named_tensors


class Survey:
    """Its constructor raises ValueError if a parameter cannot be trained.

    Attributes:
        entries: what the groups list and needs a gradient, as often as they list it.
        synced: of these, each tensor that is not rank-local, once.
        local: each rank-local one, once.
        others: the model's other tensors that all ranks share, by name.
    """

    def __init__(
        self,
        groups: list[dict[str, Any]],
        rank_local: RankLocal,
        replicas: dist.ProcessGroup | None,
    ) -> None:
        self.entries = trained(groups, rank_local.model)
        tensors = [p.tensor for p in self.entries]
        rank_local.note_replicas(tensors, replicas)
        own = rank_local.tensors(tensors)
        self.synced, self.local = separate(self.entries, own)
        known, self.others = {*tensors, *own}, {}
        for name, tensor in named_tensors(rank_local.model):
            if tensor not in known:
                known.add(tensor)
                self.others[name] = tensor
        mark_shared(self.synced, [*self.others.values(), *own])
        self.device = tensors[0].device
        self.split = [*dict.fromkeys(g for p in self.synced for g in p.split_over())]

    def has_unsynced_entries(self) -> bool:
        return bool(self.local) or len(self.entries) != len(self.synced)

    def facts(self) -> dict[str, Any]:
        """For expect_agreement."""
        part = " and ".join(f"part {dist.get_rank(g)} of {g.size()}" for g in self.split)
        facts: dict[str, Any] = {
            "the part of the model, which all ranks of process_group must share,": part or "all"
        }
        for g in sorted({p.group for p in self.entries}):
            count = sum(p.group == g for p in self.local)
            facts[f"the count of rank-local parameters in group {g}"] = count
        for i, p in enumerate(self.synced):
            facts[f"the trained parameter '{p.name}'"] = f"number {i}, with {_kind(p.tensor)}"
        for i, (name, tensor) in enumerate(self.others.items()):
            facts[f"the shared buffer or untrained parameter '{name}'"] = (
                f"number {i}, with {_kind(tensor)}"
            )
        facts["the count of parameters that the groups list"] = len(self.entries)
        return facts


def _kind(tensor: torch.Tensor) -> str:
    return f"{describe(tensor)} in {str(tensor.dtype).removeprefix('torch.')}"
