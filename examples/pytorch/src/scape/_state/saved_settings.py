# SPDX-License-Identifier: Apache-2.0
"""Lets a run keep the settings that its script does not pass, through checkpoints and regroups.

A recipe means the current recommendation, which another release may change. The overlap and the
transport are not kept, since they depend on the script and on the machines.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from .._model.options import Options
from .._model.recipe import RATE_FACTORS, values_of
from .._model.storage import expect_present
from .._step.replica import Replica
from .format import own_entries, read_notes
from .migrations import inferred_settings
from .record import Record
from .stored import Stored

_RULE = {"damping": int, "ramp_steps": int, "ramp_power": float, "delay": int, "delay_start": int}
_KEPT = {"density": float, "least_density": float, "wire": str, "block_length": int, **_RULE}


def record_of(options: Options) -> dict[str, Any]:
    """Returns the settings to keep, as plain data."""
    values = {name: kind(getattr(options, name)) for name, kind in _KEPT.items()}
    return {**values, "recipe": options.choices.inherited or options.recipe}


def kept_names(options: Options) -> list[str]:
    """Returns the options that follow the run, because the script has not passed them."""
    return [name for name in _KEPT if options.has_chosen(name.removesuffix("_start"))]


def adopt(options: Options, record: Mapping[str, Any]) -> Options:
    """Returns `options` with the values of `record` in place of the recipe's."""
    kept = {name: _KEPT[name](record[name]) for name in kept_names(options) if name in record}
    choices = options.choices._replace(inherited=record.get("recipe"))
    if "ramp_steps" in kept:
        choices = choices._replace(warm_up_share=record.get("warm_up_share", 0))
    options = replace(options, **kept, choices=choices)
    # Only a damped, sparse run can follow its link.
    if options.has_chosen("least_density") and (not options.damping or options.density == 1):
        options = replace(options, least_density=0.0)
    return options


def resumed(
    options: Options, state_dicts: Sequence[Any], replica: Replica, run_length: int | None
) -> tuple[Options, float]:
    """Returns the options with which a saved run continues, and the factor for its learning rates.
    Raises ValueError, on this rank only, if its state is corrupt. What is no state of scape's
    changes nothing."""
    if (found := own_entries(state_dicts, replica)) is None:
        return options, 1
    parts, rank = found
    for key in parts.keys() & {rank, f"{rank}-notes"}:
        if not isinstance(parts[key], Stored):
            expect_present(parts[key], f"the state's entry '{key}'", ValueError)
    notes = read_notes(parts.get(f"{rank}-notes"))
    has_recipe = options.recipe is not None or options.choices.is_default
    fresh = {**values_of(options.recipe), "delay_start": -1} if has_recipe else {}
    if not (record := notes.get("settings")):
        sections = Record(parts[rank], parts.get(f"{rank}-checksums"), rank).header["sections"]
        record = {**fresh, **inferred_settings(sections, notes, options.recipe, run_length)}
    elif _names_other_recipe(options, record):
        old, new = (RATE_FACTORS.get(name or "", 1) for name in (record["recipe"], options.recipe))
        return adopt(options, fresh), 1 if options.has_muon else new / old
    elif record["density"] == 1 and options.density < 1 and not options.has_chosen("density"):
        # A dense run has no rule for sparsity to keep.
        record = (
            record
            if record["damping"]
            else {**fresh, **({} if options.recipe else {"ramp_steps": 0})}
        )
    turns_damping_off = (
        options.density == 1 if options.has_chosen("damping") else not options.damping
    )
    if record.get("damping") and turns_damping_off and record.get("density") != 1:
        # So short a warm-up and so early a delay need damping.
        record = {name: value for name, value in record.items() if name not in _RULE}
    return adopt(options, record), 1


def scale_rate(group: dict[str, Any], factor: float, recipe: str | None) -> None:
    """Scales a loaded group's learning rate for another recipe. Raises ValueError if a scheduler
    would undo that."""
    if factor == 1:
        return
    if "initial_lr" in group:
        raise ValueError(
            f"the recipe {recipe!r} needs {factor:g} times the learning rate of the saved run, but "
            "the scheduler restores its own. Resume with the saved run's recipe or without one. To "
            "change the settings all the same, pass them as options, and scale the scheduler's "
            "base_lrs after loading"
        )
    group["lr"] = group["lr"] * factor


def differences(old: Options, new: Options) -> str:
    """Lists the kept settings that differ in `new`, as keyword arguments."""
    changed = (name for name in _KEPT if getattr(old, name) != getattr(new, name))
    return ", ".join(f"{name}={getattr(new, name)!r}" for name in changed)


def _names_other_recipe(options: Options, saved: Mapping[str, Any]) -> bool:
    """A sparse run without a recipe counts as one of the recommended recipe."""
    if options.recipe is None or options.choices.is_default:
        return False
    is_dense = saved["density"] == 1 or saved["ramp_steps"] < 0
    return options.recipe != (saved["recipe"] or (None if is_dense else "recommended"))
