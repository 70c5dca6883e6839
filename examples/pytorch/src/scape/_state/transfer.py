# SPDX-License-Identifier: Apache-2.0
"""Executes a C++ plan for one array, in bounded pieces, from files, memory or the other ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from .._comm.collectives import all_to_all, objects_of
from .._comm.communicator import Communicator
from .._engine.resharding import ReshardPlan, Route
from .record import widened

CHUNK = 1 << 23  # elements that a rank receives in one all-to-all
READ_CHUNK = 1 << 20  # and that it reads at a time

Source = Callable[[int, int, int], np.ndarray]  # of an old rank's array, from an offset, so many

_SOURCE, _TARGET, _FROM, _TO, _LENGTH = range(5)  # the columns of a plan's runs


def _within(runs: np.ndarray, column: int, first: int, count: int) -> list[list[int]]:
    """Cuts the runs to `count` elements from `first` on, of the old arrays or of the new ones."""
    skipped = np.maximum(first - runs[:, column], 0)
    cut = runs.copy()
    cut[:, _LENGTH] = np.minimum(runs[:, _LENGTH], first + count - runs[:, column]) - skipped
    cut[:, [_FROM, _TO]] += skipped[:, None]
    return list(cut[cut[:, _LENGTH] > 0].tolist())


class Transfer:
    """For new rank `rank`. With `peers`, each of these ranks has only the arrays of the old rank of
    its number, and all exhaust the iterators of the same calls, in the same order."""

    def __init__(self, plan: ReshardPlan, rank: int, peers: Communicator | None) -> None:
        self._plan, self._rank, self._peers = plan, rank, peers

    def pieces(
        self, route: Route, read: Source, length: int, dtype: Any, scale: float | None = None
    ) -> Iterator[np.ndarray]:
        """Yields the new array. With `scale`, it is the sum of the scaled terms, by old rank."""
        incoming = np.array(self._plan.runs_to(route, self._rank), np.int64).reshape(-1, 5)
        column, extent, step = _TO, length, READ_CHUNK
        if self._peers is not None:
            outgoing = np.array(self._plan.runs_from(route, self._rank), np.int64).reshape(-1, 5)
            if route == Route.gathered:  # in the new order, one owner at a time would send to all
                column = _FROM
                extent = int((outgoing[:, _FROM] + outgoing[:, _LENGTH]).max(initial=0))
            terms = 1 if route == Route.sharded else len({*incoming[:, _SOURCE].tolist()})
            own = extent, terms, read(self._rank, 0, 0).dtype
            extents, counts, dtypes = zip(*objects_of(self._peers.group, own))
            extent, step = max(extents), max(CHUNK // max(1, *counts), 1)

        values, begin = np.zeros(length if column == _FROM else 0, dtype), 0
        for first in range(0, extent, step):
            runs = _within(incoming, column, first, step)
            arrays: Iterable[np.ndarray]
            if self._peers is None:
                arrays = (read(source, at, count) for source, _, at, _, count in runs)
            else:
                sent = _within(outgoing, column, first, step)
                arrays = _exchange(self._peers, sent, runs, read, dtypes)
            if column == _TO:
                values, begin = np.zeros(max(min(step, length - first), 0), dtype), first
            for (*_, to, count), array in zip(runs, arrays):
                target = values[to - begin : to - begin + count]
                if scale is None:
                    target[:] = array
                else:
                    target += widened(array) * np.float32(scale)
            if column == _TO:
                yield values
        if column == _FROM:
            yield values


def _exchange(
    peers: Communicator,
    outgoing: list[list[int]],
    incoming: list[list[int]],
    read: Source,
    dtypes: Sequence[Any],
) -> list[np.ndarray]:
    """Collective. Both lists ascend by the other rank. Returns the values of the incoming runs."""
    send_sizes, receive_sizes, sent = [0] * peers.size, [0] * peers.size, [np.empty(0, np.uint8)]
    for source, target, at, _, count in outgoing:
        sent.append(read(source, at, count).view(np.uint8))
        send_sizes[target] += len(sent[-1])
    sizes = [run[_LENGTH] * dtypes[run[_SOURCE]].itemsize for run in incoming]
    for run, size in zip(incoming, sizes):
        receive_sizes[run[_SOURCE]] += size
    arrived = all_to_all(peers, np.concatenate(sent), send_sizes, receive_sizes)
    arrays = np.split(arrived, np.cumsum(sizes, dtype=np.int64))
    return [array.view(dtypes[run[_SOURCE]]) for run, array in zip(incoming, arrays)]
