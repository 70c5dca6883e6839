# SPDX-License-Identifier: Apache-2.0
"""Sums the ranks' token counts one step ahead, so that no step waits for the link."""

from collections.abc import Callable, Iterator
from concurrent.futures import Future
from itertools import chain
from typing import Any, NamedTuple

import torch

Batches = tuple[list[Any], torch.Tensor | None]  # These are a step's batches, and their count.


class _Fetched(NamedTuple):
    source: Iterator[Any]
    length: int
    batches: Batches
    counts: Future[list[float | None]]


class TokenCounts:
    """`read` takes so many batches from an iterator, and counts their tokens on this rank alone.
    `gather` starts to gather a number from all ranks."""

    def __init__(
        self,
        read: Callable[[Iterator[Any], int], Batches],
        gather: Callable[[float | None], Future[list[float | None]]],
    ) -> None:
        self._read, self._gather = read, gather
        self._ahead: _Fetched | None = None

    def take(self, source: Iterator[Any], length: int, next_length: int) -> Batches:
        """Collective. Returns `length` batches with the count of all ranks, and fetches the next
        step's, if `next_length` is not 0. So only an epoch's first step waits for the count."""
        fetched = self.end()
        if fetched is None or fetched.source is not source:
            fetched = self._fetch(source, length)
        elif fetched.length != length:  # An epoch's last step may be shorter.
            fetched = self._fetch(chain(fetched.batches[0], source), length)
        (batches, own), total = fetched.batches, sum(filter(None, fetched.counts.result()))
        if next_length:
            self._ahead = self._fetch(source, next_length)
        return batches, None if own is None else torch.full_like(own, total)

    def end(self) -> _Fetched | None:
        """Waits for the count in flight, and returns the batches that no step has taken."""
        fetched, self._ahead = self._ahead, None
        if fetched is not None:
            fetched.counts.result()
        return fetched

    def _fetch(self, source: Iterator[Any], length: int) -> _Fetched:
        _, own = batches = self._read(source, length)
        return _Fetched(source, length, batches, self._gather(None if own is None else float(own)))
