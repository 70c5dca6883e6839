# SPDX-License-Identifier: Apache-2.0
"""Aborts an optimizer's NCCL groups when one fails, so that no other rank waits for this one."""

import weakref
from collections.abc import Iterable, Iterator
from functools import partial

import torch
import torch.distributed as dist

from .._torch import c10d
from .connections import abort_together, backend_of, is_aborted, starting
from .error_text import without_prefix
from .handlers import handler
from .lifeline import link_of
from .long_waits import Deadline

_NOT_STARTED = "a collective has timed out while NCCL was connecting to another rank"

_families: weakref.WeakKeyDictionary[object, set[dist.ProcessGroup]] = weakref.WeakKeyDictionary()


def fail_together(owner: object, groups: Iterable[dist.ProcessGroup]) -> None:
    """Links `groups`, so that abort() of one aborts them all. The link lasts until `owner` is
    deleted or is passed to this function again.
    """
    _families[owner] = set(groups)


def abort(group: dist.ProcessGroup, device: torch.device, error: object) -> None:
    """Aborts `group` and the groups linked to it by fail_together(), unless already aborted."""
    if (link := link_of(group)) is not None:
        link.lifeline.cut(f"a collective has failed ({without_prefix(error)})")
    elif not is_aborted(backend_of(group, device)):
        groups = {group}.union(*(each for each in _families.copy().values() if group in each))
        abort_together(backend_of(each, device) for each in groups)


@handler
def starting_in_time(group: dist.ProcessGroup | None, device: torch.device) -> Iterator[None]:
    """Like starting(), but at the group's timeout it aborts the group and raises DistNetworkError.
    NCCL connects within a start, without a timeout, and torch times only what has started."""
    if device.type != "cuda":
        yield
        return
    deadline = Deadline(
        lambda: c10d.group_timeout(group, device).total_seconds(),
        partial(abort, group or dist.group.WORLD, device, _NOT_STARTED),
    )
    try:
        with deadline, starting(group, device):
            yield
    except dist.DistNetworkError:
        if not deadline.has_expired:
            raise
    if deadline.has_expired:
        raise dist.DistNetworkError(_NOT_STARTED)
