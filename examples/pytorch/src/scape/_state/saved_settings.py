# SPDX-License-Identifier: Apache-2.0
"""Lets a run keep the settings that a recipe may choose, through checkpoints and regroups.

A recipe means the current recommendation, which another release may change. The overlap and the
transport are not kept, since they depend on the script and on the machines.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from .._model.options import Options
from .._model.recipe import values_of
from .._model.storage import expect_present
from .._step.replica import Replica
from .format import own_entries, read_notes
from .record import Record
from .stored import Stored

_MESSAGES = {"density": float, "wire": str, "block_length": int}
_RULE = {"damping": int, "ramp_steps": int, "ramp_power": float, "delay": int, "delay_start": int}
_KEPT = {**_MESSAGES, **_RULE}


def record_of(options: Options) -> dict[str, Any]:
    """Returns the settings to keep, as plain data."""
    values = {name: kind(getattr(options, name)) for name, kind in _KEPT.items()}
    return {**values, "recipe": options.recipe, "chosen": kept_names(options)}


def kept_names(options: Options) -> list[str]:
    """Returns the options that follow the run, because the script has left them to a recipe."""
    return [name for name in _KEPT if options.has_chosen(name.removesuffix("_start"))]


def adopt(options: Options, record: Mapping[str, Any]) -> Options:
    """Returns `options` with the values of `record` in place of the recipe's."""
    kept = {name: _KEPT[name](record[name]) for name in kept_names(options) if name in record}
    choices = options.choices._replace(has_earlier_default=False)
    return replace(options, **kept, choices=choices)


def resumed(
    options: Options, state_dicts: Sequence[Any], replica: Replica, run_length: int | None
) -> Options:
    """Returns the options with which a saved run continues. Raises ValueError, on this rank only,
    if its state is corrupt. What is no state of scape's changes nothing."""
    if not kept_names(options) or (found := own_entries(state_dicts, replica)) is None:
        return options
    parts, rank = found
    for key in parts.keys() & {rank, f"{rank}-notes"}:
        if not isinstance(parts[key], Stored):
            expect_present(parts[key], f"the state's entry '{key}'", ValueError)
    notes = read_notes(parts.get(f"{rank}-notes"))
    if (record := notes.get("settings")) is None:
        sections = Record(parts[rank], parts.get(f"{rank}-checksums"), rank).header["sections"]
        return _as_it_ran(options, "damping" in sections, "outcomes" in notes, run_length)
    is_default = options.choices.is_default
    is_other_recipe = not is_default and record["recipe"] not in (None, options.recipe)
    # A dense run has no rule for sparsity to keep, and naming another recipe asks for a change.
    if record["density"] == 1 or record["ramp_steps"] < 0 or is_other_recipe:
        return adopt(options, {**values_of(options.recipe), "delay_start": -1})
    if is_default:  # A script that stops passing one of these options gets its default back.
        passed = _MESSAGES.keys() - record["chosen"]
        record = {name: value for name, value in record.items() if name not in passed}
    return adopt(options, record)


def differences(old: Options, new: Options) -> str:
    """Lists the kept settings that differ in `new`, as keyword arguments."""
    changed = (name for name in _KEPT if getattr(old, name) != getattr(new, name))
    return ", ".join(f"{name}={getattr(new, name)!r}" for name in changed)


def quarter_of(run_length: int) -> int:
    """Returns the length of a framework's sparsity warm-up in an undamped run."""
    return int(run_length) // 4


def _as_it_ran(options: Options, is_damped: bool, delays: bool, run_length: int | None) -> Options:
    """Infers the settings of a state of release 0.7.0 or earlier, which recorded none. Its warm-up
    is taken to be that release's default."""
    has_quarter = not is_damped and run_length is not None
    record = {
        "damping": values_of(options.recipe)["damping"] if is_damped else 0,
        "ramp_steps": quarter_of(run_length or 0) if has_quarter else 0,
        "ramp_power": 1,
        "delay": delays,
        "delay_start": -1,
    }
    options = adopt(options, record)
    follows = has_quarter and options.has_chosen("ramp_steps")
    return replace(options, choices=options.choices._replace(has_earlier_default=follows))
