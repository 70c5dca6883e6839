# SPDX-License-Identifier: Apache-2.0
"""How the ranks of one replica, which are the default group, act as one."""

from __future__ import annotations

import secrets
import threading
from contextlib import suppress
from typing import TypeVar

import torch.distributed as dist

from ... import _host
from ..._torch import c10d
from .delegate import BEAT_SECONDS, Offer

T = TypeVar("T")


def of_all_ranks(own: T) -> list[T]:
    """Collective. A failure is no PeerError, since no new group would help."""
    if dist.get_world_size() == 1:
        return [own]
    try:
        return _host.objects_of(None, own)
    except _host.PeerError as error:
        raise RuntimeError(
            f"scape: a rank of this replica is gone or late; start the replica again ({error})"
        ) from error


def from_first_rank(own: T) -> T:
    """Collective."""
    return of_all_ranks(own)[0]


class CutRelay:
    """Ends the other ranks' groups when the first rank, which hears the Lighthouse, ends its own.

    They are in a collective then, so the news goes through the default group's store."""

    def __init__(self) -> None:
        """Collective."""
        self._key = from_first_rank(f"scape/cut/{secrets.token_hex(8)}")
        self._store: dist.Store | None = None
        self._lifelines: dict[int, _host.Lifeline] = {}
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="scape-lighthouse", daemon=True)
        if dist.get_world_size() > 1:
            self._store = c10d.default_store()
            if dist.get_rank() == 0:
                self.announce(0)

    def announce(self, number: int) -> None:
        """The first rank announces that the groups of the offers up to this one have ended."""
        if self._store is not None:
            with suppress(RuntimeError):  # the other ranks notice that too
                self._store.set(self._key, str(number))

    def start(self) -> None:
        if dist.get_rank() != 0:
            self._thread.start()

    def lifeline(self, offer: Offer) -> _host.Lifeline:
        """Gives any rank but the first a lifeline that announce() cuts."""
        return self._lifelines.setdefault(offer.number, _host.Lifeline())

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
