# SPDX-License-Identifier: Apache-2.0
"""Keeps the ranks of one replica, which form the default process group, in agreement."""

import secrets
import threading
from contextlib import suppress
from typing import TypeVar

import torch.distributed as dist

from ... import _frameworks
from ..._torch import c10d
from .delegate import BEAT_SECONDS, Offer

T = TypeVar("T")


def of_all_ranks(own: T) -> list[T]:
    """All-gathers `own` within the replica. A failure raises RuntimeError instead of PeerError,
    because regrouping cannot replace a rank within a replica."""
    if dist.get_world_size() == 1:
        return [own]
    try:
        return _frameworks.objects_of(None, own)
    except _frameworks.PeerError as error:
        cause = _frameworks.without_prefix(error)
        raise RuntimeError(
            f"scape: a rank of this replica is gone or late; start the replica again ({cause})"
        ) from error


class CutRelay:
    """Makes all ranks of a replica close their cross-replica groups when rank 0 closes its own.

    Only rank 0 learns of failures from the Lighthouse. The other ranks may be blocked in a
    collective at that time, so a thread on each of them polls the default group's store.
    """

    def __init__(self) -> None:
        """All ranks of the replica must construct the relay together."""
        self._key = of_all_ranks(f"scape/cut/{secrets.token_hex(8)}")[0]
        self._store: dist.Store | None = None
        self._lifelines: dict[int, _frameworks.Lifeline] = {}
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="scape-lighthouse", daemon=True)
        if dist.get_world_size() > 1:
            self._store = c10d.default_store()
            if dist.get_rank() == 0:
                self.announce(0)

    def announce(self, number: int) -> None:
        """Tells the other ranks to close the groups of all offers up to `number`. Rank 0 calls
        it."""
        if self._store is not None:
            # If the store has failed, the other ranks notice that themselves when they poll it.
            with suppress(RuntimeError):
                self._store.set(self._key, str(number))

    def start(self) -> None:
        if dist.get_rank() != 0:
            self._thread.start()

    def lifeline(self, offer: Offer) -> _frameworks.Lifeline:
        """Returns the Lifeline through which announce() closes this rank's group for `offer`. Rank
        0 gets its Lifeline from the Delegate instead."""
        return self._lifelines.setdefault(offer.number, _frameworks.Lifeline())

    def close(self) -> None:
        self._closed.set()
        if self._thread.ident is not None:
            self._thread.join()
        self._cut(None, "this replica has left")

    def _cut(self, last: int | None, reason: str) -> None:
        for number in [*self._lifelines]:
            if last is None or number <= last:
                self._lifelines.pop(number).cut(reason)

    def _watch(self) -> None:
        assert self._store is not None
        while not self._closed.wait(BEAT_SECONDS):
            try:
                last = int(self._store.get(self._key))
            except RuntimeError:
                self._cut(None, "the first rank of this replica is gone")
                return
            self._cut(last, "the first rank of this replica has closed its own")
