# SPDX-License-Identifier: Apache-2.0
"""Sorts a model's tensors by what an optimizer does with them, and lists what ranks must share."""

from typing import Any

import torch
import torch.distributed as dist

from .parallel import describe
from .parameters import Parameter, mark_shared, named_entries, separate, trained
from .plain_sharding import PlainSharding
from .rank_local import RankLocal
from .selection import named_tensors
from .storage import expect_present, has_backend


class ModelInventory:
    """Classifies a model's tensors. The constructor raises ValueError for an untrainable one.

    Attributes:
        entries: the trained parameters in the groups, including duplicates.
        synced: the entries that are synced between replicas, without duplicates.
        local: the rank-local entries, without duplicates.
        others: the other tensors of the model and the groups that all ranks share, by name. Those
            on the meta device have no values to share, and are left out.
    """

    def __init__(
        self,
        groups: list[dict[str, Any]],
        rank_local: RankLocal,
        replicas: dist.ProcessGroup | None,
        declared: PlainSharding,
        elsewhere: set[torch.Tensor],
        chosen: set[torch.Tensor] | None,
    ) -> None:
        """`elsewhere` holds the parameters of the optimizers in `also_steps`, which are left
        out. `chosen` are the parameters to train; None means those that require a gradient."""
        self.entries = trained(groups, rank_local.model, chosen)
        tensors = [p.tensor for p in self.entries]
        rank_local.note_replicas(tensors, replicas)
        listed = [(name, p) for name, p, _ in named_entries(groups, rank_local.model)]
        own = rank_local.tensors([p for _, p in listed])
        self.synced, self.local = separate(self.entries, own)
        declared.mark(self.synced, self.local)
        if both := [p.name for p in self.entries if p.tensor in elsewhere]:
            raise ValueError(f"parameter '{both[0]}' is also in an optimizer of also_steps")
        known, self.others = {*tensors, *own, *elsewhere}, {}
        self.device = tensors[0].device
        self._on_meta: list[str] = []
        for name, tensor in (*named_tensors(rank_local.model), *listed):
            if tensor in known:
                continue
            known.add(tensor)
            if tensor.is_meta:
                self._on_meta.append(name)
                continue
            what = f"the buffer or untrained parameter '{name}', which gets rank 0's values,"
            expect_present(tensor, what, ValueError)
            if tensor.device.type != self.device.type and not has_backend(replicas, tensor):
                raise ValueError(
                    f"{what} is on {tensor.device}, for which the process group has no backend; "
                    f"move it to {self.device}, or name it in rank_local"
                )
            self.others[name] = tensor
        mark_shared(self.synced, [*self.others.values(), *own])
        self.split = [*dict.fromkeys(g for p in self.synced for g in p.split_over())]

    def facts(self) -> dict[str, Any]:
        """Returns what all replicas must agree on, for expect_agreement()."""
        part = " and ".join(f"part {dist.get_rank(g)} of {g.size()}" for g in self.split)
        facts: dict[str, Any] = {
            "the part of the model, which all ranks of process_group must share,": part or "all"
        }
        for g in sorted({p.group for p in self.entries}):
            count = sum(p.group == g for p in self.local)
            facts[f"the count of rank-local parameters in group {g}"] = count
        for i, p in enumerate(self.synced):
            facts[f"the trained parameter '{p.name}'"] = f"number {i}, with {_declared_kind(p)}"
        facts["the list of tensors on the meta device"] = self._on_meta
        for i, (name, tensor) in enumerate(self.others.items()):
            facts[f"the shared buffer or untrained parameter '{name}'"] = (
                f"number {i}, with {_kind(tensor)}"
            )
        facts["the count of parameters that the groups list"] = len(self.entries)
        return facts

    def split_facts(self) -> dict[str, Any]:
        """Returns what the ranks of a split model must agree on. Their names may differ."""
        kinds = dict.fromkeys(
            (p.tensor.dtype, len(p.split_over()), bool(p.tied)) for p in self.synced
        )
        return {"the list of (dtype, dimensions split over, tied) of the parameters": [*kinds]}

    def tied_facts(self, group: dist.ProcessGroup) -> dict[str, Any]:
        """Returns what the stages that share tensors must agree on."""
        return {
            "the list of tied tensors": [_declared_kind(p) for p in self.synced if p.tied is group]
        }


def _declared_kind(p: Parameter) -> str:
    parts = p.describe().removeprefix(describe(p.tensor))
    return _kind(p.tensor) + parts + ", tied" * (p.tied is not None) + ", Muon" * p.takes_updates


def _kind(tensor: torch.Tensor) -> str:
    return f"{describe(tensor)} in {str(tensor.dtype).removeprefix('torch.')}"
