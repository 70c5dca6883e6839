# SPDX-License-Identifier: Apache-2.0
"""Limits the retries of failed steps and regroups, and adapts the timeout to a slow link."""

import time
from collections.abc import Collection

from ..._frameworks import MOST_STEPS_APART

MOST_DOUBLINGS = 5
MOST_TRIES = 8
# Below MOST_TRIES, so that a failing newcomer gives up before the running replicas do.
MOST_TRIES_TO_JOIN = 6
# The pause before a retry after the third failure in a row. It doubles with each further failure.
PAUSE_SECONDS = 0.5
# A doubled timeout is halved for the next group after at least this many steps, if each took less
# than a quarter of it.
QUICK_STEPS = 20


class Retries:
    """Counts this replica's consecutive failures that were not caused by the loss of a replica.

    Attributes:
        doublings: how many times the timeout is currently doubled.
        tried: the names of the members of the last plan that this replica accepted.
    """

    def __init__(self, timeout: float) -> None:
        self._base, self.doublings, self.tried = timeout, 0, set[str]()
        self._alive, self._longest = time.monotonic(), 0.0
        self._asked = self._alive
        self._count = self._joined_at = self._step = 0
        self._has_failed = self._was_overdue = False

    @property
    def timeout(self) -> float:
        return self._base * (1 << self.doublings)

    def is_overdue(self) -> bool:
        """Returns whether the current step or regroup has taken longer than the timeout."""
        return time.monotonic() - self._alive > self.timeout

    def has_timed_out(self) -> bool:
        """Returns whether the current step or regroup, or the previous step, exceeded the
        timeout."""
        return self._was_overdue or self.is_overdue()

    def must_pause(self) -> bool:
        """Returns whether the next retry must wait, so that a brief fault cannot use up all
        tries."""
        if not self._has_failed or self._count < 2:
            return False
        return time.monotonic() - self._asked < PAUSE_SECONDS * (1 << (self._count - 2))

    def note_round(self, names: Collection[str]) -> None:
        """Resets the failure count if a member of the last plan is missing from `names`. Its
        absence explains the failure, even if it returns in time for the next plan."""
        if not self.tried <= {*names}:
            self._count = 0

    def note_step(self) -> None:
        self._was_overdue = self.is_overdue()
        before, self._alive = self._alive, time.monotonic()
        self._longest = max(self._longest, self._alive - before)

    def note_wait(self, failed: bool, step: int) -> None:
        taken = step - max(self._joined_at, self._step)
        if taken > MOST_STEPS_APART:
            self._count = 0
        if taken >= QUICK_STEPS and self._longest < self.timeout / 4 and not self.is_overdue():
            self.doublings = max(self.doublings - 1, 0)
        self._has_failed, self._step, self._asked = failed, step, time.monotonic()

    def note_plan(self, names: Collection[str], doublings: int, is_member: bool) -> str | None:
        """Records an attempt to form a group. Returns an error message if this replica has failed
        too often and must give up, and otherwise None."""
        self._count = self._count + 1 if self._has_failed and self.tried <= {*names} else 0
        if self._count >= (MOST_TRIES if is_member else MOST_TRIES_TO_JOIN):
            return (
                f"this replica has failed {self._count} times in a row at step {self._step} though "
                f"no other was lost, last with a timeout of {self.timeout:g} s. The warnings name "
                "the cause; a slow link or a slow replica needs a longer timeout"
            )
        self.tried, self.doublings, self._alive = {*names}, doublings, time.monotonic()
        self._was_overdue = False
        return None

    def note_joined(self, names: Collection[str], step: int) -> None:
        # A step taken since the previous join has survived the regroup, which counts as progress.
        if self._joined_at < step <= self._step:
            self._count = 0
        self.tried, self._joined_at = {*names}, step
        self._alive, self._longest = time.monotonic(), 0.0
