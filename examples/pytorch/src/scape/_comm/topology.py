# SPDX-License-Identifier: Apache-2.0
"""Divides the ranks into nodes, and makes the process groups within and between them."""

from __future__ import annotations

import inspect
import os
import socket
import warnings
from collections import Counter
from datetime import timedelta
from numbers import Integral
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from .communicator import explain_errors

Ranks = tuple[int, ...]
Subgroups = tuple[dist.ProcessGroup, dist.ProcessGroup]
_NOT_INHERITED = {
    # These identify a group, and say where its communicator comes from.
    "group_name",
    "group_desc",
    "comm_name",
    "global_ranks_in_group",
    "split_from",
    "split_color",
    "enable_reconfigure",  # the new group would have no communicator until its reconfigure()
    "config",  # is copied setting by setting
}

# torch keeps every group until it is destroyed, so optimizers share theirs.
_subgroups: WeakKeyDictionary[dist.ProcessGroup, dict[tuple[int, timedelta], Subgroups]]
_subgroups = WeakKeyDictionary()


def ranks_of(group: dist.ProcessGroup | None) -> Ranks:
    return tuple(dist.get_process_group_ranks(group or dist.group.WORLD))


def group_of_one() -> dist.ProcessGroup:
    """Of this rank alone. All ranks call it."""
    return dist.new_group([dist.get_rank()], use_local_synchronization=True)


def check_request(ranks_per_node: object, group: dist.ProcessGroup | None, sharded: bool) -> None:
    """Raises ValueError if `ranks_per_node` is invalid or conflicts with the other arguments."""
    positive = isinstance(ranks_per_node, Integral) and int(ranks_per_node) > 0
    if isinstance(ranks_per_node, bool) or not (positive or ranks_per_node == "auto"):
        raise ValueError(
            f"ranks_per_node is {ranks_per_node!r}, expected a positive integer or 'auto'"
        )
    if ranks_per_node == 1:
        return
    if sharded:
        raise ValueError(
            "ranks_per_node needs the whole model on every rank; with FSDP2 within the nodes, "
            "leave it out and pass the group between the nodes as process_group"
        )
    if group is not None and dist.get_process_group_ranks(group) != [*range(dist.get_world_size())]:
        raise ValueError(
            "ranks_per_node needs a process_group of all ranks in their order, because all ranks "
            "take part in making its subgroups"
        )


def node_size(ranks_per_node: int | str, group: dist.ProcessGroup | None) -> int:
    """Collective. Resolves "auto"; raises ValueError on all ranks if the nodes are unequal."""
    if ranks_per_node == 1:
        return 1
    name = socket.gethostname()
    if "GROUP_RANK" in os.environ:  # set by torchrun; containers may share a host name
        name += f" (node {os.environ['GROUP_RANK']})"
    hosts = [name] * dist.get_world_size(group)
    with explain_errors():
        dist.all_gather_object(hosts, name, group)

    counts = Counter(hosts)
    automatic = ranks_per_node == "auto"
    size = counts[hosts[0]] if automatic else int(ranks_per_node)
    stray = next((r for r, host in enumerate(hosts) if host != hosts[r - r % size]), None)
    unequal = next((host for host in counts if counts[host] != counts[hosts[0]]), None)
    if unequal is not None and (automatic or stray is not None):
        raise ValueError(
            f"scape: ranks_per_node needs equally many ranks on all nodes, but {hosts[0]} has "
            f"{counts[hosts[0]]} and {unequal} has {counts[unequal]}"
        )
    if len(hosts) % size != 0:
        raise ValueError(
            f"scape: ranks_per_node needs equally many ranks on all nodes, but {len(hosts)} ranks "
            f"do not divide into nodes of {size}"
        )
    if stray is not None:
        first = stray - stray % size
        places = f"rank {first} is on {hosts[first]} and rank {stray} on {hosts[stray]}"
        if automatic:
            raise ValueError(f"scape: the {size} ranks of a node must be consecutive, but {places}")
        warnings.warn(
            f"scape: ranks_per_node={size} sends dense gradients between hosts: {places}",
            stacklevel=3,
        )
    return size


def inherited(options: Any) -> Any:
    """A group's NCCL settings for a new one, which torch gives the defaults. None for gloo."""
    if not hasattr(options, "config"):
        return None
    copy = type(options)()
    _copy_settings(options, copy)
    _copy_settings(options.config, copy.config)
    return copy


def _copy_settings(source: object, target: object) -> None:
    """Copies every writable property that has a value, so also those that a later torch adds."""
    for name, member in inspect.getmembers(type(source)):
        writable = isinstance(member, property) and member.fset is not None
        if writable and name not in _NOT_INHERITED and (value := getattr(source, name)) is not None:
            setattr(target, name, value)


def options_of(group: dist.ProcessGroup, device: torch.device) -> Any:
    return group._get_backend(device).options  # torch has no public getter


def new_subgroups(parent: dist.ProcessGroup, size: int, device: torch.device) -> Subgroups:
    """Like subgroups(), but not shared with other optimizers."""
    options = options_of(parent, device)
    timeout = options._timeout
    ranks, backend = dist.get_process_group_ranks(parent), dist.get_backend(parent)
    nodes = [ranks[first : first + size] for first in ranks[::size]]
    positions = [ranks[position::size] for position in range(size)]
    with explain_errors():
        within, between = (
            dist.new_subgroups_by_enumeration(members, timeout, backend, inherited(options))[0]
            for members in (nodes, positions)
        )
    return within, between


def subgroups(group: dist.ProcessGroup | None, size: int, device: torch.device) -> Subgroups:
    """Collective. Returns this rank's node, and the ranks with its position in each node. Both
    have the backend, the timeout and the NCCL settings of `group`, which holds all ranks."""
    parent = group or dist.group.WORLD
    timeout = options_of(parent, device)._timeout
    known = _subgroups.setdefault(parent, {})
    if (size, timeout) not in known:
        known[size, timeout] = new_subgroups(parent, size, device)
    return known[size, timeout]
