# SPDX-License-Identifier: Apache-2.0
"""Gives an NCCL group enough channels for an all-to-all to take a single one-way latency.

A channel serves its peers in batches, and each batch costs a one-way latency. The C++ headers
detail/comm/routes.hpp and detail/comm/nccl/channels.hpp use the same rules, and explain them.
"""

from __future__ import annotations

import math
import os
import warnings
from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from . import routes

BATCH_PEERS = 8
LEAST_CHANNELS, MOST_CHANNELS = 2, 64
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


def _variables(bound: str) -> list[int]:
    names = (f"NCCL_{bound}_{what}" for what in ("CTAS", "NCHANNELS", "P2P_NCHANNELS"))
    return [int(text) for name in names if (text := os.environ.get(name, "")).isdecimal()]


def _wanted(machines: Sequence[str], max_ctas: int) -> int:
    """Returns how many channels serve all peers in one batch, capped by the user's limits."""
    ranks, counts = len(machines), Counter(machines).values()
    if ranks <= BATCH_PEERS or len(counts) == 1:
        return LEAST_CHANNELS
    channels = 1 << (ranks // math.gcd(BATCH_PEERS, *counts) - 1).bit_length()
    if ranks <= 2 * channels and torch.cuda.nccl.version()[:2] == (2, 28):
        channels *= 2
    limits = channels, MOST_CHANNELS, max_ctas, *_variables("MAX")
    return 1 << (min(limit for limit in limits if limit > 0).bit_length() - 1)


def _min_ctas_for(channels: int) -> int:
    return channels // 2 + 1  # NCCL rounds up to a power of two


def choose(
    options: Any, store: dist.Store, rank: int, size: int, timeout: timedelta
) -> Choice | None:
    """Increases min_ctas in the NCCL `options` of a group that is about to be created, unless the
    user has set it. Collective over that group's ranks, which exchange their machine ids through
    `store`. Pass the result to record() once the group exists.
    """
    if options is None or size <= BATCH_PEERS:
        return None
    keys = [f"machine {r}" for r in range(size)]
    store.set(keys[rank], routes.machine())
    store.wait(keys, timeout)
    machines, config = [value.decode() for value in store.multi_get(keys)], options.config
    choice = Choice(machines, config.min_ctas, config.max_ctas)
    channels = _wanted(machines, config.max_ctas)
    if channels > LEAST_CHANNELS and config.min_ctas == _UNSET:
        config.min_ctas = _min_ctas_for(channels)
        if config.max_ctas == _UNSET:  # NCCL refuses a minimum without a maximum
            config.max_ctas = MOST_CHANNELS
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


def advise(options: Any, machines: Sequence[str]) -> None:
    """Warns once if neither a group's options nor the environment ensure enough channels."""
    global _has_warned
    if _has_warned or not hasattr(options, "config"):
        return
    channels = _wanted(machines, options.config.max_ctas)
    if max(LEAST_CHANNELS, options.config.min_ctas, *_variables("MIN")) < _min_ctas_for(channels):
        _has_warned = True
        warnings.warn(
            f"scape: with fewer than {channels} channels, NCCL serves the {len(machines)} ranks of "
            "process_group in batches, at a one-way latency each. On a high-latency link, "
            f"set NCCL_MIN_P2P_NCHANNELS={channels} on all ranks",
            stacklevel=2,
        )
