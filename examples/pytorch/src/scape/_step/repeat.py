# SPDX-License-Identifier: Apache-2.0
"""A step whose update is in the weights, and which a script runs again for its other effects."""

from __future__ import annotations

from collections.abc import Sequence

from .replica import Replica

Overflows = tuple[bool, bool]  # for a loss scaler: of the last call, and what is due to the next


def overflows(replica: Replica) -> Overflows:
    """Waits for the device."""
    delay = replica.delay
    return bool(replica.overflowed()), delay is not None and delay.overflow_due(replica.calls)


def repeat_from(replica: Replica, step: int, flags: Overflows) -> None:
    """Makes `step` the next one."""
    replica.repeats, delay = max(replica.calls - step, 0), replica.delay
    if replica.repeats and flags[0]:
        (delay.overflowed if delay else replica.parameter_sets[0].engine.nonfinite).fill_(1)
    if delay is not None and flags[1]:
        delay.sent[0].fill_(1)


def take_repeated_step(replicas: Sequence[Replica]) -> bool:
    """Collective. Returns False, without a message, if the step is a new one."""
    if not replicas[0].repeats:
        return False
    for replica in replicas:
        replica.expect_working()
        replica.audit.share_buffers()
    replicas[0].end_call()
    for replica in replicas:
        replica.repeats -= 1
        replica.note_state_changed()
    return True
