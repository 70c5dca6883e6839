# SPDX-License-Identifier: Apache-2.0
"""Replays a step whose update is already in the weights, so that the script's other effects of that
step can happen again."""

from collections.abc import Sequence

from .replica import Replica

# Two flags for the loss scaler: whether the last step() reported an overflow, and whether the next
# one must report one.
Overflows = tuple[bool, bool]


def overflows(replica: Replica) -> Overflows:
    """Returns the overflow flags of the last and the next step(). Waits for the device."""
    delay = replica.delay
    return bool(replica.overflowed()), delay is not None and delay.overflow_due(replica.calls)


def repeat_from(replica: Replica, step: int, flags: Overflows) -> None:
    """Rewinds the script's position to `step`, and restores the overflow `flags`. Steps that were
    already applied are then replayed without a weight update."""
    replica.repeats, delay = max(replica.calls - step, 0), replica.delay
    if replica.repeats and flags[0]:
        (delay.overflowed if delay else replica.parameter_sets[0].engine.nonfinite).fill_(1)
    if delay is not None and flags[1]:
        delay.sent[0].fill_(1)


def take_repeated_step(replicas: Sequence[Replica]) -> bool:
    """Collective. Replays an already applied step, which only syncs the buffers, and returns True.
    Returns False without communication if there is no step to replay."""
    if not replicas[0].repeats:
        return False
    for replica in replicas:
        replica.expect_working()
        replica.audit.share_buffers(replica.shares.first_with_work(replica.replicas.size))
    replicas[0].end_call()
    for replica in replicas:
        replica.repeats -= 1
        replica.end_shares()
        replica.note_state_changed()
    return True
