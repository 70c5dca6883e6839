# SPDX-License-Identifier: Apache-2.0
"""The released calls of `scape.groups`, `private_groups`, `topology` and `parallel`."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from .._comm import private_groups, topology
from .._model import groups, parallel


class Settings(NamedTuple):
    """Has the released fields alone, so that a script can unpack it."""

    lr: float
    weight_decay: float
    beta1: float
    beta2: float
    eps: float
    density: float
    maximize: bool

    @property
    def damping(self) -> bool:
        return True


def settings_of(group: dict[str, Any], density: float) -> Settings:
    return Settings._make(groups.settings_of(group, density)[: len(Settings._fields)])


class PrivateGroups(private_groups.PrivateGroups):
    def __init__(self, group: dist.ProcessGroup | None, size: int, device: torch.device) -> None:
        """Collective."""
        private_groups.end_abandoned(group, device)
        super().__init__(group, size, device)

    def mark(self, in_step: bool) -> None:
        """Groups that are left in a step count as abandoned once this object is deleted."""
        was_in_step = self._groups.begun > self._groups.ended
        if in_step and not was_in_step:
            self.begin_step()
        elif was_in_step and not in_step:
            self.end_step()


def check_request(ranks_per_node: object, group: dist.ProcessGroup | None, sharded: bool) -> None:
    """`group` no longer has to hold all ranks."""
    topology.check_request(ranks_per_node, sharded)


class ModelParts(parallel.ModelParts):
    def add(self, value: torch.Tensor) -> None:
        """Collective. Adds `value` up over all parts, in place."""
        self.add_within_stage(value)
        self.add_over_stages(value)
