# SPDX-License-Identifier: Apache-2.0
"""Divides the ranks into nodes, and makes the process groups within and between them."""

import inspect
import os
import socket
import warnings
from collections import Counter
from collections.abc import Iterator, Sequence
from numbers import Integral
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from .._torch.c10d import default_store, get_backend, timeout_of, without_other_ranks
from . import channels, standalone
from .collectives import objects_of
from .communicator import digest
from .failures import explain_errors
from .host import descriptors, interfaces
from .host.rendezvous import reading_at_once
from .host.sockets import tune_on_host, tuning_new
from .lifeline import job_ranks, job_size, link_of
from .transport import HOST, carrier, is_staged

Ranks = tuple[int, ...]
Subgroups = tuple[dist.ProcessGroup, dist.ProcessGroup]
_EQUAL_NODES = "ranks_per_node needs equally many ranks on all nodes"
_NOT_INHERITED = {
    # These identify a group, and say where its communicator comes from.
    "group_name",
    "group_desc",
    "comm_name",
    "global_ranks_in_group",
    "split_from",
    "split_color",
    "enable_reconfigure",  # the new group would have no communicator until its reconfigure()
    "config",  # inherited() copies its fields individually
}

# A cache through which optimizers share subgroups, since torch never frees a group by itself.
_subgroups: WeakKeyDictionary[dist.ProcessGroup, dict[tuple[object, ...], Subgroups]]
_subgroups = WeakKeyDictionary()
# Counts, per default group, how often each set of ranks has created groups without the rest of the
# job. The count gives each such group a unique name.
_made_alone: WeakKeyDictionary[dist.ProcessGroup, Counter[Ranks]] = WeakKeyDictionary()
_on_host: WeakKeyDictionary[dist.ProcessGroup, dist.ProcessGroup] = WeakKeyDictionary()
_has_warned = False


def ranks_of(group: dist.ProcessGroup | None) -> Ranks:
    return tuple(dist.get_process_group_ranks(group or dist.group.WORLD))


def group_of_one() -> dist.ProcessGroup:
    """Makes a group of this rank alone. All ranks call it."""
    return dist.new_group([dist.get_rank()], use_local_synchronization=True)


def check_request(
    ranks_per_node: object, has_dtensors: bool = False, group: dist.ProcessGroup | None = None
) -> None:
    """Raises ValueError if `ranks_per_node` is invalid, or is given for split DTensors."""
    if ranks_per_node is None:
        return
    positive = isinstance(ranks_per_node, Integral) and int(ranks_per_node) > 0
    if isinstance(ranks_per_node, bool) or not (positive or ranks_per_node == "auto"):
        raise ValueError(
            f"ranks_per_node is {ranks_per_node!r}, expected a positive integer or 'auto'"
        )
    if ranks_per_node != 1 and has_dtensors:
        raise ValueError(
            "ranks_per_node needs plain tensors; with FSDP2 within the nodes, leave it out and "
            "pass the group between the nodes as process_group"
        )
    if isinstance(ranks_per_node, Integral) and job_size(group) % int(ranks_per_node) != 0:
        raise ValueError(
            f"{_EQUAL_NODES}, but {job_size(group)} ranks do not divide into nodes of "
            f"{ranks_per_node}"
        )


def _hosts(group: dist.ProcessGroup | None) -> dict[int, str]:
    """Collective. Maps the job's number of each rank of `group` to its host."""
    name = socket.gethostname()
    if "GROUP_RANK" in os.environ:  # set by torchrun; containers may share a host name
        name += f" (node {os.environ['GROUP_RANK']})"
    return dict(zip(job_ranks(group), objects_of(group, name)))


def host_size(group: dist.ProcessGroup | None) -> int:
    """Collective. How many ranks of `group` each host has, if there are several hosts with equally
    many consecutive ranks. Otherwise 1."""
    if (ranks := len(job_ranks(group))) < 4:
        return 1
    try:
        size = _equal_size(_hosts(group))
    except ValueError:
        return 1
    return size if size < ranks else 1


def node_size(ranks_per_node: int | str, group: dist.ProcessGroup | None) -> int:
    """Collective. How many ranks of `group` each node has. A node is a host, or `ranks_per_node`
    consecutive ranks of the whole job. Raises ValueError on all ranks of `group`."""
    ranks = job_ranks(group)
    if ranks_per_node == 1 and len(ranks) <= 2:  # too few ranks for the warning about shared hosts
        return 1
    hosts = _hosts(group)
    if ranks_per_node == "auto":
        return _equal_size(hosts)
    nodes = {rank: f"node {rank // int(ranks_per_node)}" for rank in ranks}
    size = _equal_size(nodes)
    if size == 1:
        _warn_of_shared_hosts(hosts)
    else:
        _check_hosts(int(ranks_per_node), nodes, hosts, job_size(group))
    return size


def _equal_size(places: dict[int, str]) -> int:
    """Returns the number of ranks per node. `places` maps each rank, in the group's order, to its
    node. Raises ValueError if the nodes differ in size or their ranks are not consecutive.
    """
    ranks, size = [*places], _expect_equal(places)
    for i, rank in enumerate(ranks):
        if places[rank] != places[first := ranks[i - i % size]]:
            raise ValueError(
                f"the {size} ranks of a node must be consecutive, but rank {first} is on "
                f"{places[first]} and rank {rank} on {places[rank]}"
            )
    return size


def _expect_equal(places: dict[int, str]) -> int:
    (first, size), *others = Counter(places.values()).items()
    for place, count in others:
        if count != size:
            raise ValueError(
                f"{_EQUAL_NODES}, but {first} has {size} and {place} has {count} of process_group"
            )
    return size


def _check_hosts(
    ranks_per_node: int, nodes: dict[int, str], hosts: dict[int, str], ranks: int
) -> None:
    """Warns if `ranks_per_node` seems to send dense gradients between hosts by mistake. A node is
    fine if it lies within one host, or is one of several sites that consist of whole hosts.
    """
    first_of_node: dict[str, int] = {}
    first_of_host: dict[str, int] = {}
    pairs = [(first_of_node.setdefault(nodes[rank], rank), rank) for rank in nodes]
    apart = next(((a, b) for a, b in pairs if hosts[a] != hosts[b]), None)
    cuts_a_host = any(nodes[first_of_host.setdefault(hosts[r], r)] != nodes[r] for r in nodes)
    if apart is not None and (cuts_a_host or ranks_per_node == ranks):
        if cuts_a_host:
            _expect_equal(hosts)
        warnings.warn(
            f"scape: ranks_per_node={ranks_per_node} sends dense gradients between hosts: rank "
            f"{apart[0]} is on {hosts[apart[0]]} and rank {apart[1]} on {hosts[apart[1]]}",
            stacklevel=5,
        )


def _warn_of_shared_hosts(hosts: dict[int, str]) -> None:
    global _has_warned
    counts = Counter(hosts.values())
    if 1 < len(counts) < len(hosts) and not _has_warned:
        _has_warned = True
        host, count = counts.most_common(1)[0]
        warnings.warn(
            f"scape: {count} replicas share {host}, and each exchanges its own messages with every "
            "rank of the other hosts, which multiplies the bytes and the connections between "
            'them. Pass ranks_per_node="auto", or let FSDP2 shard over all ranks of a host',
            stacklevel=5,
        )


def inherited(options: Any) -> Any:
    """Copies a group's NCCL options for a new group, to which torch would otherwise give the
    defaults. Returns None for gloo.
    """
    if not hasattr(options, "config"):
        return None
    copy = type(options)()
    for source, target in (options, copy), (options.config, copy.config):
        for name, value in _settings(source):
            setattr(target, name, value)
    return copy


def _settings(source: object) -> Iterator[tuple[str, Any]]:
    """Yields (name, value) for each inheritable option that is set. It finds them by introspection,
    to cover options that later torch versions add.
    """
    for name, member in inspect.getmembers(type(source)):
        writable = isinstance(member, property) and member.fset is not None
        if writable and name not in _NOT_INHERITED and (value := getattr(source, name)) is not None:
            yield name, value


def settings_key(options: Any) -> str:
    """Returns a string by which NCCL options can be compared for equal settings."""
    return "" if options is None else repr([*_settings(options), *_settings(options.config)])


def checked_options(name: str, options: object) -> Any:
    """Returns a copy of the user's NCCL options, or None for None. Other types raise TypeError."""
    if options is not None and not hasattr(options, "is_high_priority_stream"):
        raise TypeError(f"{name} is {options!r}, expected a ProcessGroupNCCL.Options")
    return inherited(options)


def options_of(group: dist.ProcessGroup, device: torch.device) -> Any:
    return get_backend(group, carrier(group, device)).options


def _options_for_part(parent: dist.ProcessGroup, device: torch.device) -> Any:
    copy = inherited(options_of(parent, device))
    channels.restore(copy, parent)
    return copy


def _carrier_within(parent: dist.ProcessGroup, size: int, device: torch.device) -> torch.device:
    """Collective. Returns the device on which the dense collectives within a node run. NCCL needs a
    GPU for each rank."""
    if not is_staged(parent, device):
        return device
    gpu = str(torch.cuda.get_device_properties(device).uuid)
    gpus = objects_of(parent, (socket.gethostname(), gpu))
    in_nodes = {(rank // size, *each) for rank, each in enumerate(gpus)}
    return device if len(in_nodes) == len(gpus) and dist.is_nccl_available() else HOST


def new_subgroups(
    parent: dist.ProcessGroup,
    size: int,
    device: torch.device,
    node_options: Any = None,
    on_host: bool = False,
    is_delayed: bool = False,
) -> Subgroups:
    """Like subgroups(), but not shared with other optimizers. With `on_host`, the group within the
    node uses gloo too. `is_delayed` goes to new_part() for the group between the nodes."""
    ranks = ranks_of(parent)
    nodes = [ranks[first : first + size] for first in range(0, len(ranks), size)]
    positions = [ranks[position::size] for position in range(size)]
    on = HOST if on_host else _carrier_within(parent, size, device)
    within = new_part(parent, nodes, device, node_options, on)
    return within, new_part(parent, positions, device, is_delayed=is_delayed)


def _has_gloo(parent: dist.ProcessGroup, backend: str | None) -> bool:
    return "gloo" in (backend or dist.get_backend_config(parent))


def _new_group(
    parent: dist.ProcessGroup,
    ranks: Ranks,
    device: torch.device,
    settings: Any,
    backend: str | None = None,
    is_delayed: bool = False,
    **how: bool,
) -> dist.ProcessGroup:
    if [*ranks] != sorted(ranks):
        how["sort_ranks"] = False
    has_gloo = _has_gloo(parent, backend)
    backend, settings = backend or dist.get_backend(parent), inherited(settings)
    timeout = timeout_of(options_of(parent, device))
    choice = None
    if (rank := dist.get_rank()) in ranks:
        store = dist.PrefixStore(f"scape {digest(ranks).hex()}", default_store())
        choice = channels.choose(
            settings, store, ranks.index(rank), len(ranks), timeout, is_delayed
        )
        if has_gloo and (fault := descriptors.shortage(len(ranks))):
            raise RuntimeError(f"scape: {fault}")
    connecting = reading_at_once(default_store(), timeout) if has_gloo else tuning_new(timeout)
    with interfaces.applied(parent), connecting:
        group = dist.new_group([*ranks], timeout, backend, settings, **how)
    if rank in ranks:
        interfaces.inherit(group, parent)
        if has_gloo:
            tune_on_host(group)
    channels.record(group, choice)
    return group


def new_part(
    parent: dist.ProcessGroup,
    parts: Sequence[Ranks],
    device: torch.device,
    settings: Any = None,
    on: torch.device | None = None,
    is_delayed: bool = False,
) -> dist.ProcessGroup:
    """Splits `parent` into `parts`, and returns the new group that contains this rank. Only the
    ranks of `parent` call it. On a GPU, `settings` replace the parent's NCCL options, except for
    the timeout. `on` is the new group's carrier: the host for gloo, a GPU for NCCL, and by default
    the parent's. A group that `is_delayed` carries delayed steps, and needs fewer NCCL channels.
    """
    options, usual = options_of(parent, device), carrier(parent, device)
    on = on or usual
    backend = None if on.type == usual.type else "nccl" if on.type == "cuda" else "gloo"
    if on.type != "cuda":
        settings = None
    elif settings is None:
        settings = _options_for_part(parent, device) or dist.ProcessGroupNCCL.Options()
    own = next(i for i, ranks in enumerate(parts) if dist.get_rank() in ranks)
    if link_of(parent) is not None:
        members = [dist.get_group_rank(parent, rank) for rank in parts[own]]
        return standalone.derive(
            parent,
            members,
            timeout_of(options),
            inherited(settings),
            device=on,
            is_delayed=is_delayed,
        )
    if _has_gloo(parent, backend):
        interfaces.choose(parent)
    with explain_errors():
        how = device, settings, backend, is_delayed
        # torch would split an NCCL default group on the ranks outside a group of another backend.
        if parent.size() == dist.get_world_size() and backend is None:
            return [_new_group(parent, ranks, *how) for ranks in parts][own]
        count = _made_alone.setdefault(dist.group.WORLD, Counter())
        count[ranks_of(parent)] += 1
        with without_other_ranks(f"scape {ranks_of(parent)} {count[ranks_of(parent)]} {own}"):
            return _new_group(parent, parts[own], *how, use_local_synchronization=True)


def host_copy(group: dist.ProcessGroup | None, device: torch.device) -> dist.ProcessGroup:
    """Collective. Returns a gloo group of the same ranks, which all optimizers on `group` share."""
    parent = group or dist.group.WORLD
    if parent not in _on_host:
        _on_host[parent] = new_part(parent, [ranks_of(parent)], device, on=HOST)
    return _on_host[parent]


def subgroup(
    parent: dist.ProcessGroup, members: Sequence[int], device: torch.device
) -> dist.ProcessGroup:
    """Creates a group for the `members` of `parent` that continue without its other ranks. Only the
    members call it.
    """
    options = options_of(parent, device)
    if link_of(parent) is not None:
        return standalone.derive(
            parent, members, timeout_of(options), _options_for_part(parent, device), as_job=True
        )
    ranks = tuple(dist.get_global_rank(parent, member) for member in members)
    count = _made_alone.setdefault(dist.group.WORLD, Counter())
    count[ranks] += 1
    with explain_errors(), without_other_ranks(f"scape {ranks} {count[ranks]} alone"):
        settings = _options_for_part(parent, device)
        return _new_group(parent, ranks, device, settings, use_local_synchronization=True)


def subgroups(
    group: dist.ProcessGroup | None, size: int, device: torch.device, node_options: Any = None
) -> Subgroups:
    """Collective over `group`. Returns two subgroups: this rank's node of `size` ranks, and the
    ranks with the same position in every node. Both inherit the backend, timeout and NCCL options
    of `group`, except that the first uses `node_options` if given, and NCCL for GPUs.
    """
    parent = group or dist.group.WORLD
    # Nodes may have different options, and all ranks must agree on whether to make groups.
    settings = objects_of(parent, settings_key(node_options)) if device.type == "cuda" else []
    kind = size, device.type, timeout_of(options_of(parent, device)), *settings
    known = _subgroups.setdefault(parent, {})
    if kind not in known:
        known[kind] = new_subgroups(parent, size, device, node_options)
    return known[kind]
