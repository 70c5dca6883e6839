# SPDX-License-Identifier: Apache-2.0
"""Process groups reserved for one optimizer, whose collectives run concurrently with the
model's.
"""

from __future__ import annotations

import gc
import weakref
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from .._torch import c10d
from . import channels, standalone, topology
from .collectives import maximum_over, objects_of
from .connections import abort_together, backend_of
from .failures import guarded
from .host.mailbox import mailbox_of
from .journal import Started, catch_up
from .lifeline import link_of
from .seals import restart_numbers
from .topology import Ranks, ranks_of
from .transport import HOST, carrier
from .waits import checks_waits


@dataclass
class _Groups:
    kind: tuple[object, ...]
    within: dist.ProcessGroup | None
    between: dist.ProcessGroup | None  # None once closed
    device: torch.device
    on_host: bool  # whether `between` sends through the host
    user: weakref.ref[PrivateGroups] | None
    # The numbers of steps begun and ended. The worker increments `ended`, possibly after the next
    # step has begun.
    begun: int = 0
    ended: int = 0
    # the collectives started in the latest step
    journal: list[Started] = field(default_factory=list)
    retired: bool = False
    # destroy_process_group() makes torch forget a group's backends, which a regroup has to know.
    over_nccl: list[dist.ProcessGroup] = field(init=False)

    def __post_init__(self) -> None:
        groups = filter(None, (self.within, self.between))
        self.over_nccl = [group for group in groups if carrier(group, self.device) != HOST]

    def live_user(self) -> PrivateGroups | None:
        return None if self.user is None else self.user()

    def is_abandoned(self) -> bool:
        """Whether the optimizer gave up in mid-step, which may leave unmatched collectives."""
        user = self.live_user()
        is_given_up = user is None or user.in_doubt or user.abandoned_because is not None
        return self.begun > self.ended and is_given_up

    def nccl_backends(self) -> list[Any]:
        return [backend_of(group, self.device) for group in self.over_nccl if group.size() > 1]

    def take_from_user(self) -> None:
        if (user := self.live_user()) is not None:
            user.abandoned_because = user.abandoned_because or "another rank has abandoned a step"
        self.user, self.ended = None, self.begun

    def match(self, parent: dist.ProcessGroup) -> None:
        """Collective. Completes an abandoned step's unmatched collectives, so that another
        optimizer can reuse the groups. Only for NCCL without hierarchical sync.
        """
        assert self.between is not None
        journals = objects_of(parent, self.journal if self.begun > self.ended else [])
        with guarded(parent):
            catch_up(journals, self.between, self.device)
        restart_numbers(self.between)
        self.take_from_user()

    def close(self) -> None:
        """Closes both groups. This entry stays in `_made`, whose lists must match on all ranks."""
        groups, self.within, self.between = (self.within, self.between), None, None
        self.retired, self.over_nccl, self.ended = True, [], self.begun
        for group in filter(None, groups):
            if (link := link_of(group)) is not None:
                link.close()
            else:
                standalone.close(group)
                standalone.disown(group)

    def retire(self) -> None:
        """Takes the groups out of use for good. NCCL's unmatched collectives are aborted, whereas
        gloo's block only gloo's own threads.
        """
        self.take_from_user()
        if self.between is None or link_of(self.between) is not None:
            return self.close()
        if self.on_host and (mailbox := mailbox_of(self.between)):
            mailbox.disconnect()
        for group in self.over_nccl:
            c10d.abort_group(group)
        self.retired, self.over_nccl = True, []


# The pool of private groups. torch keeps every group alive until it is explicitly destroyed, so new
# optimizers reuse the groups of deleted ones.
_made: weakref.WeakKeyDictionary[dist.ProcessGroup, dict[Ranks, list[_Groups]]]
_made = weakref.WeakKeyDictionary()


def _owner(parent: dist.ProcessGroup) -> dist.ProcessGroup:
    """Returns the group whose lifetime limits that of the private copies of `parent`."""
    return dist.group.WORLD if link_of(parent) is None else parent


def _made_for(parent: dist.ProcessGroup) -> list[_Groups]:
    return _made.setdefault(_owner(parent), {}).setdefault(ranks_of(parent), [])


def _on_any_rank(flags: list[bool], parent: dist.ProcessGroup, device: torch.device) -> list[bool]:
    """Collective. Returns the logical OR of each flag over the ranks. The flags can differ because
    ranks fail, and garbage-collect optimizers, at different times.
    """
    if not flags:
        return flags
    if carrier(parent, device) == HOST:  # gloo's all-reduce would take round trips for each rank
        return [*map(any, zip(*objects_of(parent, flags)))]
    largest = torch.tensor(flags, dtype=torch.uint8, device=device)
    maximum_over(parent, largest)
    return [*map(bool, largest.tolist())]


def end_abandoned(group: dist.ProcessGroup | None, device: torch.device) -> None:
    """Collective. Cleans up the collectives of steps that earlier optimizers left unfinished.

    An unmatched NCCL kernel blocks every device-wide synchronization until torch's watchdog kills
    the process. Where possible, the collectives are completed rather than aborted, because the
    watchdog of a rank that has not aborted yet may see its peer's abort and kill its own process.
    """
    parent = group or dist.group.WORLD
    made = _made_for(parent)
    every = [groups for each in _made[_owner(parent)].values() for groups in each]
    if any(g.device.type == "cuda" and g.begun > g.ended and not g.is_abandoned() for g in every):
        gc.collect()  # a discarded optimizer may be kept alive only by a traceback's cycle
    flags = _on_any_rank(
        [g.is_abandoned() for g in made] + [g.retired for g in made], parent, device
    )
    ending = []
    for groups, abandoned, retired in zip(made, flags, flags[len(made) :]):
        if abandoned and not retired and not groups.on_host and groups.within is None:
            groups.match(parent)
        elif abandoned or retired:
            ending.append(groups)
    ending += filter(_Groups.is_abandoned, every)  # includes groups over other sets of ranks
    abort_together(backend for groups in ending for backend in groups.nccl_backends())
    for groups in ending:
        groups.retire()


class PrivateGroups:
    """One optimizer's own groups `within` and `between` nodes, like those of topology.subgroups().
    With one rank per node, `within` is None and `between` is a copy of `group`.

    `abandoned_because` says why the current step will never finish, or is None. `in_doubt` is true
    if that step has had an error, so that a new optimizer treats it as abandoned. `journal`
    records the collectives that the step starts on `between`.
    """

    def __init__(
        self,
        group: dist.ProcessGroup | None,
        size: int,
        device: torch.device,
        node_options: Any = None,
        on_host: bool = False,
        is_delayed: bool = False,
    ) -> None:
        """Collective. Reuses matching groups that are free on all ranks, or creates new ones.
        `size` is the number of ranks per node. With `on_host`, all groups use gloo. For
        `is_delayed`, see topology.new_part().
        """
        parent = group or dist.group.WORLD
        timeout = c10d.timeout_of(topology.options_of(parent, device))
        is_delayed = is_delayed and channels.are_chosen(parent.size())
        settings = topology.settings_key(node_options), checks_waits(parent, device), is_delayed
        kind = size, timeout, device.type, on_host, dist.get_backend(parent), *settings
        made = _made_for(parent)
        taken = [g.kind != kind or g.live_user() is not None or g.retired for g in made]
        taken = _on_any_rank(taken, parent, device)
        if all(taken):
            on = HOST if on_host else carrier(parent, device)
            within, between = (
                topology.new_subgroups(parent, size, device, node_options, on_host, is_delayed)
                if size > 1
                else (
                    None,
                    topology.new_part(parent, [ranks_of(parent)], device, None, on, is_delayed),
                )
            )
            made.append(_Groups(kind, within, between, device, on == HOST, weakref.ref(self)))
        self._groups = made[[*taken, False].index(False)]
        self._groups.user = weakref.ref(self)
        assert self._groups.between is not None
        self.within, self.between = self._groups.within, self._groups.between
        self.abandoned_because: str | None = None
        self.in_doubt = False
        self.journal = self._groups.journal

    def set_timeout(self, timeout: timedelta) -> None:
        for group in filter(None, (self.within, self.between)):
            dist.set_timeout(timeout, group)

    def close(self) -> None:
        """Closes the groups, so that waits on them fail on all ranks. Any thread may call it. The
        groups are never reused, and are freed with this object. A standalone parent stays open.
        """
        self._groups.close()

    def begin_step(self) -> None:
        """Marks a step as begun. Call it before the step's first collective, and call end_step()
        once the last collective has started.
        """
        self._groups.begun += 1
        self.journal.clear()

    def end_step(self) -> None:
        self._groups.ended += 1


def close_together(every: list[PrivateGroups]) -> None:
    """Closes all groups in the list, and empties it. NCCL groups are aborted concurrently, since
    closing one alone would wait for the unmatched collectives of the others.
    """
    abort_together(backend for each in every for backend in each._groups.nccl_backends())
    while every:
        every.pop().close()
