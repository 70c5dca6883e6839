# SPDX-License-Identifier: Apache-2.0
"""Process groups that one optimizer has to itself, for collectives that run beside the model's."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta

import torch
import torch.distributed as dist

from . import topology
from .communicator import explain_errors
from .journal import Started, catch_up
from .topology import Ranks, ranks_of

_FIRST_NUMBER = 1 << 30  # above those that torch counts


@dataclass
class _Groups:
    kind: tuple[object, ...]
    within: dist.ProcessGroup | None
    between: dist.ProcessGroup
    device: torch.device
    user: weakref.ref[PrivateGroups] | None
    # Steps. The worker counts `ended`, perhaps after the next one has begun.
    begun: int = 0
    ended: int = 0
    journal: list[Started] = field(default_factory=list)  # of the last step that has begun
    retired: bool = False

    def live_user(self) -> PrivateGroups | None:
        return None if self.user is None else self.user()

    def is_abandoned(self) -> bool:
        """If so, they may have unmatched collectives."""
        user = self.live_user()
        return self.begun > self.ended and (user is None or user.abandoned_because is not None)

    def take_from_user(self) -> None:
        if (user := self.live_user()) is not None:
            user.abandoned_because = user.abandoned_because or "another rank has abandoned a step"
        self.user, self.ended = None, self.begun

    def match(self, parent: dist.ProcessGroup) -> None:
        """Collective, for NCCL without nodes. Another optimizer can use them afterwards."""
        journals: list[list[Started]] = [[]] * parent.size()
        with explain_errors():
            dist.all_gather_object(
                journals, self.journal if self.begun > self.ended else [], parent
            )
            catch_up(journals, self.between, self.device)
        self.take_from_user()

    def retire(self) -> None:
        """Gloo's collectives only wait on their own threads. NCCL's are aborted."""
        self.take_from_user()
        if self.device.type == "cuda" and not self.retired:
            for group in filter(None, (self.within, self.between)):
                if abort := getattr(dist.distributed_c10d, "_abort_process_group", None):
                    abort(group)
                else:  # before torch 2.6, this aborts too
                    dist.destroy_process_group(group)
        self.retired = True


# torch keeps every group until it is destroyed, so later optimizers take those of deleted ones.
_made: weakref.WeakKeyDictionary[dist.ProcessGroup, dict[Ranks, list[_Groups]]]
_made = weakref.WeakKeyDictionary()


def _made_for(parent: dist.ProcessGroup) -> list[_Groups]:
    return _made.setdefault(dist.group.WORLD, {}).setdefault(ranks_of(parent), [])


def _on_any_rank(flags: list[bool], parent: dist.ProcessGroup, device: torch.device) -> list[bool]:
    """Ranks fail, and collect their garbage, at different times."""
    if not flags:
        return flags
    largest = torch.tensor(flags, dtype=torch.uint8, device=device)
    with explain_errors():
        dist.all_reduce(largest, dist.ReduceOp.MAX, parent)
    return [*map(bool, largest.tolist())]


def end_abandoned(group: dist.ProcessGroup | None, device: torch.device) -> None:
    """Collective. Ends what earlier optimizers have left in the middle of a step.

    An unmatched NCCL kernel blocks every device-wide synchronization, until torch's watchdog ends
    the process. Aborting it is the last resort: the watchdog of a rank that has yet to abort may
    see an error of its peer, and end that process too."""
    parent = group or dist.group.WORLD
    made = _made_for(parent)
    every = [groups for each in _made[dist.group.WORLD].values() for groups in each]
    if any(g.device.type == "cuda" and g.begun > g.ended and not g.is_abandoned() for g in every):
        gc.collect()  # a traceback may be all that refers to their optimizer
    flags = _on_any_rank(
        [g.is_abandoned() for g in made] + [g.retired for g in made], parent, device
    )
    for groups, abandoned, retired in zip(made, flags, flags[len(made) :]):
        if abandoned and not retired and groups.device.type == "cuda" and groups.within is None:
            groups.match(parent)
        elif abandoned or retired:
            groups.retire()
    for groups in filter(_Groups.is_abandoned, every):  # of other ranks than these
        groups.retire()


class PrivateGroups:
    """Like topology.subgroups(); with nodes of one rank, `between` is a copy of `group`.

    Attributes:
        abandoned_because: why the step that has begun will never end, if so.
        journal: for the collectives that the step starts on `between`.
    """

    def __init__(self, group: dist.ProcessGroup | None, size: int, device: torch.device) -> None:
        """Collective."""
        parent = group or dist.group.WORLD
        kind = size, topology.options_of(parent, device)._timeout, dist.get_backend(parent)
        made = _made_for(parent)
        taken = [g.kind != kind or g.live_user() is not None or g.retired for g in made]
        taken = _on_any_rank(taken, parent, device)
        if all(taken):
            with explain_errors():
                within, between = (
                    topology.new_subgroups(parent, size, device)
                    if size > 1
                    else (None, _copy(parent, device, len(made)))
                )
            made.append(_Groups(kind, within, between, device, weakref.ref(self)))
        self._groups = made[[*taken, False].index(False)]
        self._groups.user = weakref.ref(self)
        self.within, self.between = self._groups.within, self._groups.between
        self.abandoned_because: str | None = None
        self.journal = self._groups.journal

    def set_timeout(self, timeout: timedelta) -> None:
        for group in filter(None, (self.within, self.between)):
            dist.set_timeout(timeout, group)

    def begin_step(self) -> None:
        """Call it before the step's first collective starts, and end_step() after its last has."""
        self._groups.begun += 1
        self.journal.clear()

    def end_step(self) -> None:
        self._groups.ended += 1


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
