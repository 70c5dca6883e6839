# SPDX-License-Identifier: Apache-2.0
"""On a high-latency link, gives an NCCL group enough channels for an all-to-all to take a single
one-way latency.

A channel serves its peers in batches, and each batch costs a one-way latency. The rules are
those of the C++ header detail/comm/channel_count.hpp, which explains them.
"""

import math
import time
import warnings
from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from .. import _core
from .._torch import c10d
from . import routes

PINGS = 3
_UNSET = -(2**31)  # NCCL_CONFIG_UNDEF_INT


class Choice(NamedTuple):
    """The inputs of choose() for a group: each rank's machine, and the user's original CTA
    limits.
    """

    machines: Sequence[str]
    min_ctas: int
    max_ctas: int


_choices: WeakKeyDictionary[dist.ProcessGroup, Choice] = WeakKeyDictionary()
_has_warned = False


def are_chosen(size: int) -> bool:
    """Whether a group has more ranks than a channel serves in one batch."""
    return bool(size > _core.NCCL_BATCH_PEERS)


def _per_machine(machines: Sequence[str]) -> int:
    return math.gcd(*Counter(machines).values())


def _wanted(machines: Sequence[str], max_ctas: int) -> int:
    """Returns how many channels serve all peers in one batch, capped by the user's limits."""
    major, minor = torch.cuda.nccl.version()[:2]
    version = 10000 * major + 100 * minor
    channels = _core.one_trip_channels_on(version, len(machines), _per_machine(machines))
    return int(_core.allowed_channels(channels, max_ctas))


def _ping(store: dist.Store) -> float:
    """Returns the seconds of a round trip to the store's server. They are infinite for a store
    without one, whose speed says nothing about the network.
    """
    if (client := c10d.tcp_store_behind(store)) is None:
        return math.inf
    shortest = math.inf
    for _ in range(PINGS):
        start = time.perf_counter()
        client.check(["scape ping"])
        shortest = min(shortest, time.perf_counter() - start)
    return shortest


def choose(
    options: Any,
    store: dist.Store,
    rank: int,
    size: int,
    timeout: timedelta,
    is_delayed: bool = False,
) -> Choice | None:
    """Increases min_ctas in the NCCL `options` of a group that is about to be created, if the
    latency calls for it and the user has not set it. Collective over that group's ranks, which
    exchange their machine ids and their round trips to `store` through it. Pass the result to
    record() once the group exists. `is_delayed` says that the group carries delayed steps.
    """
    if options is None or not are_chosen(size):
        return None
    keys = [f"{what} {r}" for what in ("machine", "ping") for r in range(size)]
    store.set(keys[rank], routes.machine())
    # Later groups of these ranks reuse the keys. A time is never replaced, so all read the same.
    if not store.check([keys[size + rank]]):
        store.set(keys[size + rank], repr(_ping(store)))
    store.wait(keys, timeout)
    values, config = [value.decode() for value in store.multi_get(keys)], options.config
    machines = values[:size]
    round_trip = sum(sorted(map(float, values[size:]))[-2:])  # no longer than by way of the store
    choice = Choice(machines, config.min_ctas, config.max_ctas)
    channels = _wanted(machines, config.max_ctas)
    is_slow = _core.batches_are_slow(size, _per_machine(machines), round_trip, is_delayed)
    if is_slow and channels > _core.NCCL_LEAST_CHANNELS and config.min_ctas == _UNSET:
        config.min_ctas = _core.min_ctas_for(channels)
        if config.max_ctas == _UNSET:  # NCCL refuses a minimum without a maximum
            config.max_ctas = _core.NCCL_MOST_CHANNELS
    return choice


def record(group: dist.ProcessGroup, choice: Choice | None) -> None:
    if choice is not None:
        _choices[group] = choice
        if sends_only(group):
            routes.allow_direct(group, choice.machines)


def sends_only(group: dist.ProcessGroup | None) -> bool:
    """Whether the group uses only point-to-point sends, and never NCCL's all-gather or
    reduce-scatter. This holds for a large group with one machine per rank, where those collectives
    would open about 4 log2(ranks) connections of 9 MiB on each of its many channels.
    """
    choice = _choices.get(group or dist.group.WORLD)
    return choice is not None and len({*choice.machines}) == len(choice.machines)


def restore(options: Any, parent: dist.ProcessGroup) -> None:
    """Resets the CTA limits in a copy of the parent's options to their values before choose(), so
    that a subgroup's channel count is chosen for its own size.
    """
    if options is not None and (choice := _choices.get(parent)) is not None:
        options.config.min_ctas, options.config.max_ctas = choice.min_ctas, choice.max_ctas


def advise(group: dist.ProcessGroup | None, options: Any, machines: Sequence[str]) -> None:
    """Warns once if neither a group's options nor the environment ensure enough channels, unless
    choose() has decided on them.
    """
    global _has_warned
    if _has_warned or not hasattr(options, "config") or (group is not None and group in _choices):
        return
    channels = _wanted(machines, options.config.max_ctas)
    if not _core.has_channels(channels, options.config.min_ctas):
        _has_warned = True
        warnings.warn(
            f"scape: with fewer than {channels} channels, NCCL serves the {len(machines)} ranks of "
            "process_group in batches, at a one-way latency each. On a high-latency link, "
            f"set NCCL_MIN_P2P_NCHANNELS={channels} on all ranks",
            stacklevel=2,
        )
