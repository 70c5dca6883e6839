# SPDX-License-Identifier: Apache-2.0
"""Aborts an optimizer's NCCL groups when one fails, so that no other rank waits for this one."""

from __future__ import annotations

import weakref
from collections.abc import Iterable

import torch
import torch.distributed as dist

from .connections import abort_together, backend_of, is_aborted
from .error_text import without_prefix
from .lifeline import link_of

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
