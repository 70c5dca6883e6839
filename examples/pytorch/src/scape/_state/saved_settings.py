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
from .migrations import inferred_settings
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
    choices = options.choices
    if "ramp_steps" in kept:
        choices = choices._replace(warm_up_share=record.get("warm_up_share", 0))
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
    recommended = {**values_of(options.recipe), "delay_start": -1}
    if saved := notes.get("settings"):
        record = _still_wanted(options, saved, recommended)
    else:
        sections = Record(parts[rank], parts.get(f"{rank}-checksums"), rank).header["sections"]
        record = {**recommended, **inferred_settings(sections, notes, options.recipe, run_length)}
    if record["damping"] and not (options.damping or options.has_chosen("damping")):
        # A damped run's warm-up is too short for a script that has passed damping=0.
        record = {name: value for name, value in record.items() if not name.startswith("ramp_")}
    return adopt(options, record)


def differences(old: Options, new: Options) -> str:
    """Lists the kept settings that differ in `new`, as keyword arguments."""
    changed = (name for name in _KEPT if getattr(old, name) != getattr(new, name))
    return ", ".join(f"{name}={getattr(new, name)!r}" for name in changed)


def _still_wanted(
    options: Options, saved: dict[str, Any], recommended: dict[str, Any]
) -> dict[str, Any]:
    """Returns the `saved` settings that still apply to this script, or else the `recommended`."""
    if options.recipe is None:
        was_dense = saved["density"] == 1 and not saved["damping"]
        return {**recommended, "ramp_steps": 0} if was_dense else saved
    is_default = options.choices.is_default
    is_other_recipe = not is_default and saved["recipe"] not in (None, options.recipe)
    # A dense run has no rule for sparsity to keep, and naming another recipe asks for a change.
    if saved["density"] == 1 or saved["ramp_steps"] < 0 or is_other_recipe:
        return recommended
    # A script that stops passing one of these options gets its default back.
    passed = _MESSAGES.keys() - saved["chosen"] if is_default else set()
    return {name: value for name, value in saved.items() if name not in passed}
