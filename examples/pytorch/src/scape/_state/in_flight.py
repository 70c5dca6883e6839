# SPDX-License-Identifier: Apache-2.0
"""Saves and restores the metadata of a pending delayed step.

The step's weight update itself is stored in the engines' records.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import compress
from typing import Any

import torch

from .._engine.parameter_set import Held
from .._step.replica import Replica
from .names import Match


def edit_flags(replica: Replica) -> torch.Tensor:
    """Returns, for each of the WeightWatch's slots, whether this rank's script has written to it
    since the last step, which may have been before a save and a load. Waits for the device."""
    flags, slots = replica.edits.weights.edited(), replica.edits.weights.slots
    return flags | flags.new_tensor([slot in replica.saved.edited for slot in slots])


def delay_notes(replica: Replica) -> dict[str, Any]:
    """Returns the delayed step's metadata for the state's notes, or {} without a delay. Call it
    after the background part of that step has finished.
    """
    notes: dict[str, Any] = {}
    if replica.in_flight and not replica.interrupted:
        sets = replica.parameter_sets
        notes["in_flight"] = [each.in_flight() for each in sets if each.in_flight]
        if any(each.kept for each in sets):
            notes["cancelled"] = [sorted(each.kept) for each in sets]
        if edited := [*compress(replica.edits.weights.slots, edit_flags(replica).tolist())]:
            notes["edited"] = [[i for owner, i in edited if owner is each] for each in sets]
    if (delay := replica.delay) is not None:
        delay.note_accounted_for()
        notes["outcomes"] = [delay.sent.tolist(), delay.delivered.tolist()]
        notes["overflowed"] = bool(delay.overflowed)
    return notes


def restore_delay(
    replica: Replica, notes: Mapping[str, Any], matches: Sequence[Match] = ()
) -> None:
    """Restores the delayed step's metadata from `notes`, after the engines have loaded their state.
    For each parameter set, `matches` has the index of the saved set and the parameters' indices in
    that set.
    """
    for b, parameter_set in enumerate(replica.parameter_sets):
        parameter_set.in_flight, parameter_set.kept = None, set()
        if "in_flight" in notes:
            saved_set, indices = matches[b]
            here = {j: i for i, j in enumerate(indices)}
            held = notes["in_flight"][saved_set]
            lists = (sorted(here[j] for j in saved if j in here) for saved in held)
            parameter_set.in_flight = partial(Held, *lists)
            cancelled = notes["cancelled"][saved_set] if "cancelled" in notes else ()
            parameter_set.kept = {here[j] for j in cancelled if j in here}
            edited = notes["edited"][saved_set] if "edited" in notes else ()
            replica.saved.edited.update((parameter_set, here[j]) for j in edited if j in here)
    if (delay := replica.delay) is not None:
        delay.note_accounted_for()
        sent, delivered = notes.get("outcomes", (0, 0))
        delay.sent.copy_(delay.sent.new_tensor(sent))
        delay.delivered.copy_(delay.sent.new_tensor(delivered))
        delay.has_delivered = bool(delivered and any(delivered))
        delay.overflowed = torch.full_like(delay.overflowed, notes.get("overflowed", False))
        delay.skipped, delay.agreement = torch.zeros_like(delay.skipped), None
        delay.has_arrived = False  # a loaded state has only this rank's shard of the weight update


def expect_delivered(replica: Replica, what: str) -> None:
    if replica.in_flight:
        raise RuntimeError(
            f"scape: {what} would lose or misplace the changes of the delayed step in flight; call "
            "deliver() on all ranks first, and before you save or replace the model's weights"
        )
