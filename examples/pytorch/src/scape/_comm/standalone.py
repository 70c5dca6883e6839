# SPDX-License-Identifier: Apache-2.0
"""Process groups that are made from a store, and need no default group that spans them.

torchft's groups cannot replace this module, lifeline.py and connections.py. This was measured with
torchft 0.2.0 and torch 2.16, on two ranks over loopback and a busy machine:

- Its ProcessGroupGloo does not abort a stalled transfer. With the receiver of 64 MiB stopped, both
  abort() and the wait lasted until the timeout of 15 s. close() here ends the wait within 3 ms.
- Its ProcessGroupBabyGloo ended the wait after 4 s. But it starts a process for each group, which
  took 12 s, and a small all-reduce took 11 ms instead of 1.6.
- Its gloo and NCCL groups both refuse reduce_scatter_tensor and split_group, and do not tell torch
  their ranks. The hierarchy, the overlap and the delay need subgroups.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from .._torch import c10d
from . import channels
from .communicator import digest
from .connections import disconnect
from .error_text import without_prefix
from .failures import explain_errors
from .host.rendezvous import connect_gloo, environment
from .host.sockets import keep_store_alive, tuning_new
from .lifeline import Lifeline, Link, link_of, links

# With these settings, an NCCL failure raises in the waiting thread, and torch's watchdog does not
# kill the process.
SURVIVING = {"TORCH_NCCL_BLOCKING_WAIT": "1", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0"}


def disown(group: dist.ProcessGroup) -> None:
    """Lets a group from dist.new_group() be garbage-collected, as a standalone group can be."""
    if link_of(group) is None and c10d.is_registered(group):
        c10d.disown(group)


def _is_open(group: dist.ProcessGroup) -> bool:
    return (link := link_of(group)) is not None and link.is_open


def _make(
    store: dist.Store,
    rank: int,
    global_ranks: Sequence[int],
    device: torch.device,
    timeout: timedelta,
    address: str | None,
    job_ranks: Sequence[int],
    job_size: int,
    lifeline: Lifeline,
    options: Any = None,
    is_delayed: bool = False,
) -> dist.ProcessGroup:
    size, nccl = len(job_ranks), device.type == "cuda"
    choice = None

    def link() -> Link:
        nonlocal choice
        if nccl:
            choice = channels.choose(options, store, rank, size, timeout, is_delayed)
            with tuning_new(timeout):
                backend = c10d.new_nccl(store, rank, size, timeout, options, device)
        else:
            backend = connect_gloo(store, rank, size, timeout, address)
        keep_store_alive(store)
        return Link(backend, store, device, address, job_ranks, job_size, lifeline)

    try:
        with environment(SURVIVING if nccl else {}), explain_errors():
            made = lifeline.run(link)
    except (PermissionError, RuntimeError) as error:
        lifeline.cut(f"its ranks could not connect ({without_prefix(error)})")
        raise
    group = c10d.register_group(made.backend, store, device, global_ranks, _is_open)
    links[group] = made
    channels.record(group, choice)
    return group


def _with_index(device: torch.device) -> torch.device:
    if device.type == "cuda" and device.index is None:
        return torch.device("cuda", torch.cuda.current_device())
    return device


def ensure_default_group(device: torch.device, timeout: timedelta) -> None:
    """Creates a default group of only this rank if there is none, since torch's API needs one."""
    if not dist.is_initialized():
        device, job = _with_index(device), ([0], 1, Lifeline())
        group = _make(dist.HashStore(), 0, [0], device, timeout, "127.0.0.1", *job)
        del links[group]  # the default group must not count as standalone
        c10d.set_default_group(group)


def connect(
    store: dist.Store,
    rank: int,
    size: int,
    device: torch.device,
    timeout: timedelta,
    *,
    address: str | None = None,
    job_ranks: Sequence[int] | None = None,
    job_size: int | None = None,
    lifeline: Lifeline | None = None,
    options: Any = None,
) -> dist.ProcessGroup:
    """Collective. Creates a standalone group, over NCCL for a CUDA device and otherwise over gloo.

    Args:
        store: a store that no other group has used, such as a new PrefixStore.
            It must outlive the group.
        timeout: how long to wait for the other ranks to connect, and for each collective.
        address: the address on which gloo listens. The default is torch's.
        job_ranks, job_size: where the group has only some ranks of each replica, their numbers
            among the ranks of all replicas, and the count of those.
        lifeline: lets another thread interrupt this call, or later close the group.
        options: NCCL options, which the group keeps and modifies.

    Raises:
        PeerError: if a rank does not connect in time.
        PermissionError: if a stranger has connected in a rank's place, or a link is open to others.
    """
    job_ranks = range(size) if job_ranks is None else job_ranks
    job_size = size if job_size is None else job_size
    if not 0 <= rank < size:
        raise ValueError(f"scape: rank is {rank}, expected one of {size} ranks")
    if not len(job_ranks) == size == len({j for j in job_ranks if 0 <= j < job_size}):
        raise ValueError(
            f"scape: job_ranks is {[*job_ranks]}, expected {size} different ranks below {job_size}"
        )
    if timeout <= timedelta(0):
        raise ValueError(f"scape: timeout is {timeout}, expected a positive time")
    ensure_default_group(device, timeout)
    device, lifeline = _with_index(device), lifeline or Lifeline()
    # torch needs each member's rank in the default group. The other members need not be in that
    # group, so they get made-up ranks beyond its size.
    ranks = [dist.get_world_size() + job_rank for job_rank in job_ranks]
    ranks[rank] = dist.get_rank()
    job = job_ranks, job_size, lifeline
    if device.type == "cuda":
        options = options or dist.ProcessGroupNCCL.Options()
    return _make(store, rank, ranks, device, timeout, address, *job, options)


def derive(
    parent: dist.ProcessGroup,
    members: Sequence[int],
    timeout: timedelta,
    options: Any = None,
    as_job: bool = False,
    device: torch.device | None = None,
    is_delayed: bool = False,
) -> dist.ProcessGroup:
    """Creates a subgroup of a standalone `parent`, which is closed when the parent is.

    Only the `members` call it. `options` are NCCL options. Pass `as_job` if the other ranks have
    left for good: the members are then renumbered, and closing their group leaves `parent` open.
    `device` chooses the backend as in connect(), which by default is the parent's.
    """
    link, part = links[parent], tuple(members)
    link.derived[part] += 1
    store = dist.PrefixStore(digest((part, link.derived[part])).hex(), link.store)
    ranks = [dist.get_global_rank(parent, member) for member in part]
    if as_job:
        size = link.job_size * len(part) // parent.size()
        job = link.job_ranks[: len(part)], size, link.lifeline.branch()
    else:
        job = tuple(link.job_ranks[member] for member in part), link.job_size, link.lifeline
    rank = part.index(parent.rank())
    device = device or link.device
    return _make(store, rank, ranks, device, timeout, link.address, *job, options, is_delayed)


def close(group: dist.ProcessGroup | None) -> None:
    """Closes the group, so that waits on it raise PeerError on all ranks.

    Any thread may call it, even repeatedly. Closing a standalone group also closes the copies and
    subgroups that optimizers have made of it. The connections close at once, and the group's
    threads end when it is garbage-collected.
    """
    if (link := link_of(group)) is not None:
        link.lifeline.cut("this rank has closed it")
    elif c10d.is_registered(group := group or dist.group.WORLD) and group.size() > 1:
        for backend in c10d.backends_of(group):
            if isinstance(backend, dist.ProcessGroupGloo) or hasattr(backend, "abort"):
                disconnect(backend)
