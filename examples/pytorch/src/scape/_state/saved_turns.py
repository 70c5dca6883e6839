# SPDX-License-Identifier: Apache-2.0
"""Saves and restores the parameter sets' Turns.

The flag and the checksums go into each set's notes. The deferred updates are an entry of their own,
which holds a list with one {index: (tensor, frozen steps)} per set; see packing.py.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from .._engine.parameter_set import ParameterSet
from .._engine.turns import Turns
from .geometry import Layout, layout_of
from .packing import from_entry, to_entry
from .stored import Entry, in_memory

DEFERRED = "-deferred"
Updates = dict[int, tuple[torch.Tensor, int]]


def turn_notes(turns: Turns) -> dict[str, Any]:
    notes: dict[str, Any] = {"has_idled": True} if turns.has_idled else {}
    if turns.checksums is not None:
        notes["checksums"] = [[i, int(checksum)] for i, checksum in turns.checksums.items()]
    return notes


def pack_deferred(sets: Sequence[ParameterSet]) -> torch.Tensor | None:
    """Serializes the deferred updates, or returns None if there are none."""
    updates = [
        {i: (turns.deferred[i].cpu(), turns.frozen_steps[i]) for i in sorted(turns.deferred)}
        for turns in (each.turns for each in sets)
    ]
    return to_entry(updates) if any(updates) else None


def unpack_deferred(entry: Entry | None) -> dict[int, Updates]:
    """Returns the deferred updates by saved set. Raises ValueError if they are corrupt."""
    if entry is None:
        return {}
    return dict(enumerate(from_entry(in_memory(entry), "the state's deferred updates")))


def restored_turns(
    parameter_set: ParameterSet,
    indices: Sequence[int | None],
    saved: Layout,
    notes: Mapping[str, Any],
    deferred: Updates,
) -> Turns:
    """Returns the Turns of a set whose parameter i is `indices[i]` in the `saved` layout. It omits
    the matrices of which this rank now syncs other elements."""
    device, dtype = parameter_set.table.device, parameter_set.table.dtype
    turns, here = Turns(device), layout_of(parameter_set)
    turns.has_idled.fill_(notes.get("has_idled", False))
    for j, (update, steps) in deferred.items():
        turns.deferred[j], turns.frozen_steps[j] = update.to(device, dtype), steps
    if "checksums" in notes:
        turns.checksums = {j: torch.tensor(value, device="cpu") for j, value in notes["checksums"]}

    def part(layout: Layout, i: int) -> tuple[str, int, int]:
        return layout.names[i], layout.starts[i], layout.lengths[i]

    pairs = enumerate(indices)
    alike = [j if j is not None and part(saved, j) == part(here, i) else None for i, j in pairs]
    return turns.select(alike)
