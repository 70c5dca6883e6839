# SPDX-License-Identifier: Apache-2.0
"""The states of a Replica. A stopped Replica never runs again; regroup() makes a new one."""

from __future__ import annotations

from enum import Enum, auto


class Status(Enum):
    RUNNING = auto()  # In every other status, the optimizer can only save or regroup.
    FAILED = auto()  # a step was cut short, and its workers may still be running
    STOPPED_AFTER_FAILURE = auto()
    STOPPED = auto()  # regroup() has stopped the replica between two steps.
    LEFT = auto()  # regroup(leave=True) has handed the state over

    def then(self, following: Status) -> Status:
        assert following is self or following in TRANSITIONS[self], f"{self} to {following}"
        return following


TRANSITIONS = {
    Status.RUNNING: {Status.FAILED, Status.STOPPED},
    Status.FAILED: {Status.STOPPED_AFTER_FAILURE},
    Status.STOPPED_AFTER_FAILURE: {Status.LEFT},
    Status.STOPPED: {Status.LEFT},
    Status.LEFT: set(),
}
