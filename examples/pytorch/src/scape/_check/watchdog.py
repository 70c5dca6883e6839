# SPDX-License-Identifier: Apache-2.0
"""Terminates all ranks at the first fault, even those blocked in gloo, NCCL or the store."""

import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from .._comm.error_text import without_prefix
from .rendezvous import POLL_SECONDS, CheckError, Rendezvous

# The watchdog waits this much longer, so that a wait with its own timeout fails first and gives a
# more specific message.
GRACE_SECONDS = 5


def _start(function: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=function, daemon=True)
    thread.start()
    return thread


class Watchdog:
    def __init__(self, rendezvous: Rendezvous) -> None:
        self._rendezvous, self._launch = rendezvous, rendezvous.launch
        self._ending, self._has_store = threading.Lock(), False
        self.progress("connecting to the store at {}:{}".format(*self._launch.master))
        _start(self._watch_clock)

    def progress(self, activity: str) -> None:
        """Records the current activity for error messages, and restarts the watchdog's timer."""
        self._activity = activity
        self._deadline = time.monotonic() + self._rendezvous.timeout + GRACE_SECONDS

    def follow_others(self) -> None:
        """Starts watching for faults that other ranks report. Call it once the store is open."""
        self._store, self._has_store = self._rendezvous.connect(), True
        self._follower = _start(self._watch_store)

    def _watch_clock(self) -> None:
        while time.monotonic() < self._deadline:
            time.sleep(POLL_SECONDS)
        self.fail(TimeoutError(f"no progress for {self._rendezvous.timeout:g} s (--timeout)"))

    def _watch_store(self) -> None:
        try:
            while not self._ending.locked():
                if self._store.check(["finding"]):
                    raise CheckError(self._store.get("finding").decode())
                time.sleep(5 * POLL_SECONDS)
        except RuntimeError as error:
            self.fail(error)

    def _explain(self, error: Exception) -> tuple[str, int]:
        """Returns the message to print for `error`, and the number of ranks found unreachable."""
        if isinstance(error, CheckError):
            return str(error), 0
        own = f"rank {self._launch.rank} ({socket.gethostname()})"
        peers = [*self._rendezvous.peers.values()]
        lost = [
            f"{own} lost {peer} while {self._activity}: {result}"
            for peer, result in zip(peers, self._rendezvous.probe(peers))
            if isinstance(result, str)
        ]
        cause = f"{type(error).__name__}: {without_prefix(error, self._launch.rank)}"
        return "\n".join(lost) or f"{own} failed while {self._activity}: {cause}", len(lost)

    def _try_store(self, function: Callable[[], None]) -> None:
        """Runs a store operation with a time limit and ignores errors, as the store may be down."""

        def attempt() -> None:
            with suppress(RuntimeError):
                function()

        if self._has_store:
            _start(attempt).join(max(self._rendezvous.timeout / 4, GRACE_SECONDS))

    def _leave(self) -> None:
        """Records that this rank is leaving. If its exit would shut the store down, as on rank 0 or
        under torchrun, it first waits until all ranks have read the result.
        """
        left, rendezvous = self._store.add("left", 1), self._rendezvous
        expected = len(rendezvous.peers) or self._launch.size
        while left < expected and (self._launch.rank == 0 or rendezvous.agent_has_store):
            time.sleep(POLL_SECONDS)
            left = self._store.add("left", 0)

    def fail(self, error: Exception) -> NoReturn:
        """Prints the first fault that any rank reported, and exits with status 1. Any thread may
        call it. It skips Python's exit handlers, which would wait for lost peers.
        """
        self._ending.acquire()
        try:
            finding, lost = self._explain(error)

            def agree() -> None:
                nonlocal finding
                own, finding = finding, self._store.compare_set("finding", "", finding).decode()
                if finding == own:
                    self._store.add("left", lost)

            self._try_store(agree)
            sys.stderr.write("".join(f"scape.check: {line}\n" for line in finding.splitlines()))
            sys.stderr.flush()
            self._try_store(self._leave)
        finally:
            os._exit(1)

    def stop(self) -> None:
        """Collective. Stops the watchdog after a successful check."""
        self._ending.acquire()
        # Join the thread, because the process would abort if it were still inside torch at exit.
        self._try_store(self._follower.join)
        if not self._rendezvous.agent_has_store:  # torchrun has a barrier of its own
            self._try_store(self._leave)
