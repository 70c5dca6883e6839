# SPDX-License-Identifier: Apache-2.0
"""Turns what earlier releases stored into today's format, which format.py describes.

docs/formats.md lists the migrations. The C++ library migrates the records themselves.

Releases up to 0.3 synced every entry of the parameter groups, so their layout has a slot for each
repeated and rank-local parameter. Releases up to 0.8.0 kept those slots, as placeholders, in a run
that had loaded such a state. Here they become a set's "unused" tensors, which resharding drops.
"""

import sys
from collections.abc import Callable, Container, Iterable, Sequence
from itertools import accumulate
from typing import Any

import torch
from torch.distributed.checkpoint import DefaultLoadPlanner

from .._comm.collectives import sum_over
from .._engine.parameter_set import sort_into_sets
from .._model.inventory import ModelInventory
from .._model.parameters import Parameter
from .._step.replica import Replica
from . import local
from .format import KEY, Notes, Parts, find_parts, read_notes, record_key
from .names import match_sets, memory_order
from .record import Record

_SLICE_ALIGNMENT = 128
_MOMENT_SECTIONS = {"exp_avg": "first moment", "exp_avg_sq": "second moment"}

# A model that 0.4a pickled right after a load has a hook of the class OverwriteWarning, which the
# pickle finds under this path.
sys.modules["scape.local_state"] = local


class LoadPlanner(DefaultLoadPlanner):  # type: ignore[misc]
    """The planner for torch.distributed.checkpoint.load of a state of release 0.3 or earlier on
    another number of ranks. Such a state does not say which ranks were replicas, so the planner
    offers all parts to every rank. Later states need no planner."""

    _scape_all_ranks = True


def upgraded_state_dict(state_dict: Any) -> Any:
    """Moves the parts into the first parameter's entry. In 0.2, they were the "state" itself."""
    state = state_dict.get("state") if isinstance(state_dict, dict) else None
    if isinstance(state, dict) and "ranks" in state:
        return {**state_dict, "state": {0: {KEY: state}}}
    return state_dict


def fit_template(optimizer: dict[str, Any], path: str, saved: Container[str]) -> Parts | None:
    """Gives a load target the keys of 0.2, if the `saved` keys under `path` are those. It then
    returns the target's parts, and otherwise None. The groups of 0.2 may lack betas and eps."""
    if f"{path}state.ranks" not in saved or not isinstance(optimizer.get("state"), dict):
        return None
    if (parts := find_parts(upgraded_state_dict(optimizer)["state"])) is None:
        return None
    optimizer["state"] = parts = {**parts, "ranks": int(parts["ranks"])}
    for g, group in enumerate(optimizer["param_groups"]):
        for option in ("betas", "eps"):
            if f"{path}param_groups.{g}.{option}" not in saved:
                group.pop(option, None)
    return parts


def inferred_settings(
    sections: Container[str], notes: Container[str], recipe: str | None, run_length: int | None
) -> dict[str, Any]:
    """Infers the settings of a state of release 0.7.0 or earlier, which recorded none, as far as
    they differ from those of `recipe`. A damped run had no sparsity warm-up by default. Under a
    framework, which knows the `run_length`, an undamped one had a quarter of the run."""
    settings: dict[str, Any] = {"ramp_steps": 0, "ramp_power": 1, "delay": "outcomes" in notes}
    if "damping" in sections:
        return settings
    if run_length is not None:
        return {**settings, "damping": 0, "ramp_steps": run_length // 4, "warm_up_share": 0.25}
    # The run may have been dense, so the optimizer's own default keeps its damping.
    return settings if recipe is None else {**settings, "damping": 0}


def upgraded_notes(
    parts: Parts, key: str, rank: int, inventory: ModelInventory, replica: Replica
) -> Notes:
    """Returns the notes of the saved rank `key`, which was replica number `rank`. Raises ValueError
    if they need a migration and belong to other parameters."""
    notes = read_notes(parts.get(f"{key}-notes")) or _notes_of_0_2(_record(parts, key, 0))
    sets, entries = notes["buckets"], inventory.entries
    is_up_to_0_3 = "starts" not in sets[0]
    has_every_entry = is_up_to_0_3 and sum(len(each["steps"]) for each in sets) == len(entries)
    has_placeholders = notes.pop("placeholders", has_every_entry) and entries != inventory.synced
    per_node = int(notes.setdefault("ranks_per_node", 1))
    for each in sets:
        each.setdefault("starts", [0] * len(each["steps"]))
    if not (has_placeholders or (is_up_to_0_3 and per_node > 1)):
        return notes

    synced, own = set(inventory.synced), {p: k for k, p in enumerate(inventory.local)}
    slots = entries if has_placeholders else inventory.synced
    if replica.queue is not None and not is_up_to_0_3:  # With buckets, placeholders came last.
        slots = sorted(slots, key=lambda p: p not in synced)
    records = [_record(parts, key, b) for b in range(len(sets))]
    for b, parameters in _parameters_by_slot(records, slots).items():
        if is_up_to_0_3:
            lengths = [p.length for p in parameters]
            sets[b]["starts"] = _slice_starts(lengths, rank % per_node, per_node)
            sets[b]["rank_local"] = {own[p]: j for j, p in enumerate(parameters) if p in own}
        _mark_unused(sets[b], parameters, synced, records[b], is_whole=per_node == 1)
    return notes


def read_local_moments(
    notes: Notes, records_of: Callable[[int], Iterable[Record]], replica: Replica
) -> Callable[[], None]:
    """Reads the moments of the rank-local parameters that a release up to 0.3 synced. Returns a
    collective function that gives them to those parameters on all ranks.

    `notes` are upgraded ones, where a set's "rank_local" maps the numbers of those parameters to
    their slots. `records_of` gives the records of a saved set that this rank verifies, so that the
    ranks together read each shard once.
    """
    states = {}
    for k, p in enumerate(replica.local.parameters):
        for b, each in enumerate(notes["buckets"]):
            if (j := each.get("rank_local", {}).get(k)) is not None:
                states[p] = each["steps"][j], _read_moments(p, j, records_of(b))

    def restore() -> None:
        for p, (step, moments) in states.items():
            summed = {name: values.to(p.tensor.device) for name, values in moments.items()}
            for values in summed.values():
                sum_over(replica.replicas.group, values)
            replica.local.load(p, {"step": torch.tensor(step), **summed})

    return restore


def _record(parts: Parts, key: str, saved_set: int) -> Record:
    name = record_key(key, saved_set)
    return Record(parts[name], parts.get(f"{name}-checksums"), name)


def _notes_of_0_2(record: Record) -> Notes:
    """0.2 wrote no notes. It had one parameter set, whose tensors all took every step."""
    steps = [record.header["steps"]] * len(record.layout.names)
    return {"buckets": [{"sharding": {}, "steps": steps, "withheld": []}]}


def _parameters_by_slot(
    records: Sequence[Record], slots: Sequence[Parameter]
) -> dict[int, list[Parameter]]:
    """Returns, by saved set, the parameter that each tensor of its record belongs to."""
    sets = sort_into_sets(slots, None)
    matches = match_sets([dict(enumerate(record.layout.names)) for record in records], sets)
    return {
        b: [p for _, p in sorted(zip(indices, parameters))]
        for parameters, (b, indices) in zip(sets, matches)
    }


def _slice_starts(lengths: Sequence[int], position: int, ranks_per_node: int) -> list[int]:
    """Returns Layout.starts for the rank at this `position` in its node. Releases up to 0.3
    concatenated the whole tensors, of these `lengths`, and gave each such rank an equal slice."""
    offsets = [0, *accumulate(lengths)]
    begin = position * _SLICE_ALIGNMENT * -(-offsets[-1] // (_SLICE_ALIGNMENT * ranks_per_node))
    return [max(begin - offset, 0) for offset in offsets[:-1]]


def _mark_unused(
    notes: Notes,
    parameters: Sequence[Parameter],
    synced: Container[Parameter],
    record: Record,
    is_whole: bool,
) -> None:
    """Lists a saved set's placeholders as "unused" in its `notes`, and checks their shapes, which
    resharding does not look at. With `is_whole`, the record covers whole tensors."""
    notes["unused"] = [j for j, p in enumerate(parameters) if p not in synced]
    kept = {p.name for p in parameters if p in synced}
    for j in notes["unused"]:
        p = parameters[j]
        fits = p.name in kept or notes["sharding"].pop(p.name, None) in (None, p.describe())
        fits &= memory_order(record.layout.names[j], p.packed().shape) is not None
        if not fits or (is_whole and record.layout.lengths[j] != p.length):
            raise ValueError(f"the state has '{p.name}' with another shape")


def _read_moments(p: Parameter, j: int, records: Iterable[Record]) -> dict[str, torch.Tensor]:
    """Returns the moments of the saved tensor `j`, which are zero outside the `records`' shards."""
    zeros = torch.zeros(p.tensor.shape, dtype=torch.float32, device="cpu")
    moments = {name: zeros.clone() for name in _MOMENT_SECTIONS}
    for record in records:
        layout, rank = record.layout, record.header["rank"]
        offset, (begin, end) = sum(layout.lengths[:j]), layout.boundaries[rank : rank + 2]
        low, high = max(begin, offset), min(end, offset + layout.lengths[j])
        order = memory_order(layout.names[j], zeros.shape) or []
        order += [d for d in range(zeros.dim()) if d not in order]  # those of length 1
        for name, section in _MOMENT_SECTIONS.items():
            if low < high and (shard := record.floats(section, low - begin, high - begin)).numel():
                first, flat = layout.starts[j] + low - offset, zeros.flatten().clone()
                flat[first : first + high - low] = shard
                in_saved_order = moments[name].permute(order)
                in_saved_order += flat.view_as(in_saved_order)
    return moments
