# SPDX-License-Identifier: Apache-2.0
"""Keeps replicas from starting a second run while the first is paused or unreachable."""

import math
import time
from collections.abc import Sequence

from ..._frameworks import MOST_STEPS_APART, log
from . import network
from ._beacon import Watch
from ._lighthouse import Lighthouse
from ._report import Report

SILENT_TIMEOUTS = 5  # A machine that has not answered for this many timeouts counts as gone.
RETURN_SECONDS = 2.0  # The time that replicas are given to reconnect to a restarted Lighthouse.
LOOK_SECONDS = 1.0


class Lookout:
    """Looks for the members of the run's latest group while this replica waits for a new group.

    It remembers their addresses until reset(), even if the Lighthouse restarts and forgets them.

    Attributes:
        is_waiting: the last result of must_wait().
    """

    def __init__(self, lighthouse: Lighthouse, timeout: float) -> None:
        self._lighthouse, self._timeout = lighthouse, timeout
        self._watches: list[Watch] = []
        self.reset()

    def reset(self) -> None:
        self._watch([])
        self.is_waiting, self._outages, self._saved = False, -1, 0
        self._since = self._looked = self._warned = self._trained = self._lived = -math.inf

    def must_wait(self, present: Sequence[Report]) -> bool:
        """Returns whether to keep waiting, because replicas that are not in `present` may hold a
        newer state. It can block for seconds on the network."""
        if not self.is_waiting or time.monotonic() - self._looked > LOOK_SECONDS:
            self._looked = time.monotonic()
            self.is_waiting = not self._read_notes() or self._may_run_exist_elsewhere(present)
        return self.is_waiting

    def _watch(self, beacons: list[str]) -> None:
        if beacons != [watch.beacon for watch in self._watches]:
            for watch in self._watches:
                watch.close()
            self._watches = [*map(Watch, beacons)]

    def _read_notes(self) -> bool:
        """Reads the latest group's members from the Lighthouse's status page. Returns False if it
        finds no group, but it is too early to conclude that none exists."""
        notes, now = self._lighthouse.notes(), time.monotonic()
        if self._outages != self._lighthouse.outages:
            self._outages, self._since = self._lighthouse.outages, now
        if notes is None:
            self._warn(
                "the Lighthouse's page /status does not say whether a run is paused: it is out of "
                "reach, or does not list heartbeats as that of torchft 0.2 does"
            )
            return now - self._since >= self._timeout
        if not notes.group:
            return now - self._since >= RETURN_SECONDS
        self._watch(notes.group)
        self._trained, self._saved = now - notes.age, max(notes.left.values(), default=0)
        for watch in self._watches:
            watch.has_ended |= watch.beacon in notes.left
        return True

    def _may_run_exist_elsewhere(self, present: Sequence[Report]) -> bool:
        holders = {report.beacon for report in present if report.has_joined}
        if any(watch.beacon in holders for watch in self._watches):
            return False
        away = [watch for watch in self._watches if not watch.has_ended]
        is_alive = any(network.at_once(Watch.is_alive, away))
        hosts = ", ".join(sorted({w.beacon.partition(",")[0] for w in away if not w.has_ended}))
        now, step = time.monotonic(), max(report.step for report in present)
        if is_alive and not holders:
            self._lived = now
            self._warn(
                f"waiting for the run on {hosts}, which is paused or does not reach the "
                "Lighthouse. To go on without its state, end its processes"
            )
            return True
        rest = max(self._trained, self._lived) + SILENT_TIMEOUTS * self._timeout - now
        if hosts and rest > 0:
            self._warn(f"waiting up to {rest:.0f} s for the run on {hosts}, which is silent")
            return True
        if hosts:
            log.warning("scape: going on from step %d without the run on %s", step, hosts)
        elif self._saved > step + MOST_STEPS_APART:
            log.warning(
                "scape: starting at step %d, though a run on this Lighthouse has ended at step %d. "
                "To go on from there, start a replica that has its checkpoint",
                step,
                self._saved,
            )
        return False

    def _warn(self, text: str) -> None:
        if time.monotonic() - self._warned > self._timeout:
            self._warned = time.monotonic()
            log.warning("scape: %s", text)
