# SPDX-License-Identifier: Apache-2.0
"""Process groups that one optimizer has to itself, for collectives that run beside the model's."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import torch
import torch.distributed as dist

from . import topology
from .communicator import explain_errors
from .parallel import Ranks, ranks_of

_FIRST_NUMBER = 1 << 30  # above those that torch counts


@dataclass
class _Groups:
    kind: tuple[object, ...]
    within: dist.ProcessGroup | None
    between: dist.ProcessGroup
    user: weakref.ref[PrivateGroups]
    in_step: bool = False


# torch keeps every group until it is destroyed, so later optimizers take those of deleted ones.
_made: weakref.WeakKeyDictionary[dist.ProcessGroup, dict[Ranks, list[_Groups]]]
_made = weakref.WeakKeyDictionary()


class PrivateGroups:
    """Like topology.subgroups(); with nodes of one rank, `between` is a copy of `group`."""

    def __init__(self, group: dist.ProcessGroup | None, size: int, device: torch.device) -> None:
        """Collective."""
        parent = group or dist.group.WORLD
        kind = size, topology.options_of(parent, device)._timeout, dist.get_backend(parent)
        made = _made.setdefault(dist.group.WORLD, {}).setdefault(ranks_of(parent), [])
        taken = [g.kind != kind or g.in_step or g.user() is not None for g in made]
        with explain_errors():
            if made:  # ranks collect their garbage at different times
                flags = torch.tensor(taken, dtype=torch.uint8, device=device)
                dist.all_reduce(flags, dist.ReduceOp.MAX, parent)
                taken = flags.tolist()
            if all(taken):
                within, between = (
                    topology.new_subgroups(parent, size, device)
                    if size > 1
                    else (None, _copy(parent, device, len(made)))
                )
                made.append(_Groups(kind, within, between, weakref.ref(self)))
        self._groups = made[[*taken, False].index(False)]
        self._groups.user = weakref.ref(self)
        self.within, self.between = self._groups.within, self._groups.between

    def mark(self, in_step: bool) -> None:
        """Groups that are left in a step may have unmatched collectives, and are not used again."""
        self._groups.in_step = in_step


def _copy(parent: dist.ProcessGroup, device: torch.device, number: int) -> dist.ProcessGroup:
    """Only the ranks of `parent` call it. They have made `number` private groups so far."""
    ranks, options = [*ranks_of(parent)], topology.options_of(parent, device)
    arguments = ranks, options._timeout, dist.get_backend(parent), topology.inherited(options)
    order = {} if ranks == sorted(ranks) else {"sort_ranks": False}
    if len(ranks) == dist.get_world_size():
        return dist.new_group(*arguments, **order)
    with _without_other_ranks(_FIRST_NUMBER + number):
        return dist.new_group(*arguments, use_local_synchronization=True, **order)


@contextmanager
def _without_other_ranks(number: int) -> Iterator[None]:
    """Even with use_local_synchronization, torch names a group by a count that must stay equal on
    all ranks, and splits an NCCL communicator off the default group's if that has a device."""
    world, default = dist.distributed_c10d._world, dist.group.WORLD
    count, device = world.group_count, default.bound_device_id
    world.group_count = number
    if device is not None:
        default.bound_device_id = None
    try:
        yield
    finally:
        world.group_count = count
        if device is not None:
            default.bound_device_id = device
