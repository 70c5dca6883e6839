# SPDX-License-Identifier: Apache-2.0
"""Turns the argument `recipe` into options. The headers define the values.

A recipe chooses only the options that the script has not passed, and `Options.choices` remembers
which. Those may change later: a part is left off once it proves impossible, and a run that resumes
gets its own settings back (see _state/saved_settings.py).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch.distributed as dist

from .. import _core
from .options import Choices, NotGiven, Options, engine_buckets

# Each part that a recipe may leave off, with its value in Options then.
_OFF: dict[str, Any] = {
    "damping": 0,
    "ramp_steps": -1,
    "delay": 0,
    "overlap_backward": False,
    "transport": None,
}
# A script that passes one of these options asks for the part that it configures.
_IMPLIED_BY = {"delay": "delay_start", "overlap_backward": "buckets"}

# Maps parts of a recipe to the reasons for leaving them off. An empty reason is not announced.
Obstacles = Mapping[str, str]


class Preset(NamedTuple):
    """What an integration passes as `recipe`. `is_default` is true if the script named none."""

    name: str
    obstacles: Obstacles
    is_default: bool = False


def values_of(name: object) -> dict[str, Any]:
    """Returns a recipe's keyword arguments. Raises TypeError or ValueError for an unknown name."""
    recipes = _core.recipes()
    if not isinstance(name, str) or name not in recipes:
        kind = ValueError if isinstance(name, str) else TypeError
        raise kind(f"recipe is {name!r}, expected {', '.join(map(repr, recipes))} or None")
    return {**recipes[name], "overlap_backward": True, "transport": "host"}


def options_of(arguments: Mapping[str, Any], rule: str, gradient_name: str) -> Options:
    """Like Options.of(), but the recipe supplies the `arguments` that were not given."""
    if (preset := arguments["recipe"]) is None:
        return Options.of(arguments, rule, gradient_name)
    if not isinstance(preset, Preset):
        preset = Preset(preset, {})
    values = {k: v for k, v in values_of(preset.name).items() if not _is_given(k, arguments)}
    implied = {part for part, option in _IMPLIED_BY.items() if arguments[option] is not None}
    obstacles = {k: why for k, why in _obstacles_in(arguments).items() if k not in implied}
    left_off = {k: why for k, why in {**obstacles, **preset.obstacles}.items() if k in values}
    values = {k: v for k, v in values.items() if k not in left_off}
    options = Options.of({**arguments, **values, "recipe": preset.name}, rule, gradient_name)
    choices = Choices(frozenset(values.keys() - implied), (*left_off.items(),), preset.is_default)
    return replace(options, choices=choices)


def fit_to_groups(options: Options, groups: Sequence[Mapping[str, Any]]) -> Options:
    """Leaves off the parts that the parameter groups have no use for."""
    if not any(p.is_cuda for group in groups for p in group["params"]):
        options = without(options, {"transport": ""})
    is_dense = all((group.get("density") or options.density) == 1 for group in groups)
    # A delay that the script has asked for needs damping at any density.
    if is_dense and options.has_chosen("damping") and can_do_without(options, "delay"):
        parts = "damping", "ramp_steps", "delay"
        options = without(options, dict.fromkeys(parts, "the density is 1"))
    return options


def can_do_without(options: Options, part: str) -> bool:
    """Whether `part` is off, or only the recipe has asked for it."""
    return options.has_chosen(part) or getattr(options, part) == _OFF[part]


def without(options: Options, obstacles: Obstacles) -> Options:
    """Leaves these parts off for good, unless the script has asked for them."""
    for part, why in obstacles.items():
        if not options.has_chosen(part):
            continue
        names, left_off, *others = options.choices
        if getattr(options, part) != _OFF[part]:
            left_off = (*left_off, (part, why))
        changes = {part: _OFF[part], "choices": Choices(names - {part}, left_off, *others)}
        if part == "delay":
            changes["delay_start"] = -1
        if part == "overlap_backward":
            has_own_buffer = options.gradient_name != "grad"
            changes["buckets"] = engine_buckets(None, False, vars(options), has_own_buffer)
        options = replace(options, **changes)
    return options


def notices(options: Options) -> list[str]:
    """Returns a sentence for each reason why the recipe has left parts off."""
    parts: dict[str, list[str]] = {}
    for part, why in options.choices.left_off:
        parts.setdefault(why, []).append(part)
    return [
        f"the recipe {options.recipe!r} leaves {', '.join(names)} off, since {why}"
        for why, names in parts.items()
        if why
    ]


def describe(options: Options) -> str:
    """Returns the settings in effect, as keyword arguments."""
    shown = {name: getattr(options, name) for name in ("recipe", *values_of("recommended"))}
    shown["ramp_steps"] = max(options.ramp_steps, 0)
    if options.delay_start >= 0:
        shown["delay_start"] = options.delay_start
    return ", ".join(f"{name}={value!r}" for name, value in shown.items())


def _is_given(name: str, arguments: Mapping[str, Any]) -> bool:
    if name in ("ramp_steps", "transport"):
        return arguments[name] is not None
    return not isinstance(arguments[name], NotGiven)


def _obstacles_in(arguments: Mapping[str, Any]) -> Obstacles:
    found = {}
    if _is_given("damping", arguments) and arguments["damping"] == 0:
        # Without damping, so short a warm-up and so early a delay would cost loss.
        found["ramp_steps"] = found["delay"] = "damping is 0"
    if (lag := arguments["lag"]) != 1:
        found["delay"] = f"lag is {lag}"
    if lag == 0:
        found["overlap_backward"] = "lag is 0"
    if arguments["pipeline_group"] is not None:
        found["overlap_backward"] = "a pipeline's schedule runs several backward passes in a step"
    if not dist.is_gloo_available():
        found["transport"] = "torch was built without gloo"
    return found
