# SPDX-License-Identifier: Apache-2.0
"""Logs a wait for other ranks that takes long, or ends it at a deadline.

A thread that waits in gloo cannot wake up to do so, since a timeout closes the connections. So one
further thread looks at all waits now and then.
"""

from __future__ import annotations

import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from contextlib import suppress

from .notices import log

LONG_SECONDS, POLL_SECONDS, SUSPENDED_SECONDS = 10.0, 0.5, 2.0

_lock = threading.Lock()
_waits: set[Watched] = set()
_is_watched = False


def name_peers(peers: Iterable[int]) -> str:
    ranks = sorted(peers)
    names = f"rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}"
    return names if ranks else "the other ranks"


def in_thread(action: Callable[[], None]) -> None:
    """Starts an action that a check() must not wait for."""
    threading.Thread(target=action, name="scape-watch", daemon=True).start()


class Watched(ABC):
    """A context manager, within which the watching thread calls check() now and then."""

    def __enter__(self) -> None:
        global _is_watched
        with _lock:
            _waits.add(self)
            if not _is_watched:
                with suppress(RuntimeError):  # Threads cannot start while the interpreter ends.
                    threading.Thread(target=_watch, name="scape-watch", daemon=True).start()
                    _is_watched = True

    def __exit__(self, failure: object, *_: object) -> None:
        with _lock:
            _waits.discard(self)

    @abstractmethod
    def check(self) -> None:
        """Must not block."""


class Deadline(Watched):
    """Calls `expire` on a new thread, once the block has lasted longer than `seconds()`."""

    def __init__(self, seconds: Callable[[], float], expire: Callable[[], None]) -> None:
        self._seconds, self._expire = seconds, expire
        self._begin, self.has_expired = time.monotonic(), False

    def check(self) -> None:
        if not self.has_expired and time.monotonic() - self._begin > self._seconds():
            self.has_expired = True
            in_thread(self._expire)


class Wait(Watched):
    """Logs one wait, while it lasts and when it ends. Another thread may call `ranks`, which
    returns this rank, and those whose messages have not arrived, as far as it can tell."""

    def __init__(self, ranks: Callable[[], tuple[int, Iterable[int]]]) -> None:
        self._ranks, self._rank = ranks, 0
        self._begin, self._awaited = time.monotonic(), ""

    def __exit__(self, failure: object, *_: object) -> None:
        super().__exit__(failure)
        # After a failure, the error tells the rest.
        if self._awaited and failure is None:
            text = "scape: rank %d's wait for %s has ended after %.0f s"
            log.warning(text, self._rank, self._awaited, time.monotonic() - self._begin)

    def check(self) -> None:
        if self._awaited or (seconds := time.monotonic() - self._begin) < LONG_SECONDS:
            return
        # So late a call means that this process was suspended, for which no peer is to blame.
        if seconds > LONG_SECONDS + SUSPENDED_SECONDS:
            self._begin += seconds
            return
        try:
            self._rank, missing = self._ranks()
        except (KeyError, RuntimeError, ValueError):  # The group is gone, so the wait will fail.
            return
        self._awaited = name_peers(missing)
        text = (
            "scape: rank %d has waited %.0f s for %s; a rank is late, or its link is slow or down"
        )
        log.warning(text, self._rank, seconds, self._awaited)


def _watch() -> None:
    """Ends once it finds no wait, so that a process which has stopped training keeps no thread."""
    global _is_watched
    while True:
        time.sleep(POLL_SECONDS)
        with _lock:
            if not _waits:
                _is_watched = False
                return
            for wait in _waits:
                wait.check()
            del wait  # It would keep its process group and that group's sockets open.


def _forget_in_child() -> None:
    global _lock, _is_watched
    _lock, _is_watched = threading.Lock(), False
    _waits.clear()


os.register_at_fork(after_in_child=_forget_in_child)
