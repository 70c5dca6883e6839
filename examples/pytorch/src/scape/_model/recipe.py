# SPDX-License-Identifier: Apache-2.0
"""Turns the argument `recipe` into options. The headers define the values.

A recipe chooses only the options that the script has not passed, and `Options.choices` remembers
which. Those may change later: a part is left off once it proves impossible, and a run that resumes
gets its own settings back, with or without a recipe (see _state/saved_settings.py).

A script that passes none of `recipe`, `damping` and `ramp_steps` gets the default: the recipe
None, which has the recommended damping and sparsity warm-up, and nothing else.
"""

from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal, NamedTuple

import torch.distributed as dist

from .. import _core
from .options import Choices, NotGiven, Options

# The names of the recipes, for type checkers.
Recipe = Literal["recommended", "slow_links", "adaptive"]

# Each part that a recipe may leave off, with its value in Options then.
_OFF: dict[str, Any] = {
    "damping": 0,
    "ramp_steps": -1,
    "delay": 0,
    "least_density": 0.0,
    "transport": None,
}
# Each recipe's learning rate, as a multiple of dense AdamW's.
RATE_FACTORS = {"recommended": 1, "slow_links": 2, "adaptive": 1}
# SparseMuon keeps dense Muon's rate. Its loss still gains from densities beyond AdamW's bound.
_MUON_ADAPTIVE_DENSITY = 0.75
# The sparsity warm-up of an undamped run, as docs/recipe.md recommends it.
_UNDAMPED_SHARE, _UNDAMPED_POWER = 0.75, 0.5

# Maps parts of a recipe to the reasons for leaving them off. An empty reason is not announced.
Obstacles = Mapping[str, str]


class Preset(NamedTuple):
    """What an integration passes as `recipe`.

    Attributes:
        is_default: whether the script has named no recipe.
        undamped_steps: the length of a run that has `damping=0` but no `ramp_steps`.
    """

    name: str | None
    obstacles: Obstacles
    is_default: bool = False
    undamped_steps: int | None = None


def values_of(name: object) -> dict[str, Any]:
    """Returns a recipe's keyword arguments. Raises TypeError or ValueError for an unknown name."""
    recipes = _core.recipes()
    if name is None:
        return {k: recipes["recommended"][k] for k in ("damping", "ramp_steps", "ramp_power")}
    if not isinstance(name, str) or name not in recipes:
        kind = ValueError if isinstance(name, str) else TypeError
        raise kind(f"recipe is {name!r}, expected {', '.join(map(repr, recipes))} or None")
    return {**recipes[name], "transport": "host"}


def options_of(arguments: Mapping[str, Any], rule: str, gradient_name: str) -> Options:
    """Like Options.of(), but the recipe supplies the `arguments` that were not given."""
    if not isinstance(preset := arguments["recipe"], Preset):
        preset = Preset(preset, {})
    values, obstacles, share = values_of(preset.name), _obstacles_in(arguments), 0.0
    is_default = preset.is_default
    if preset.name is None:
        is_default = not (_is_given("damping", arguments) or _is_given("ramp_steps", arguments))
        values = values if is_default else {}
    if preset.undamped_steps is not None:
        share = _UNDAMPED_SHARE
        values.update(ramp_steps=int(share * preset.undamped_steps), ramp_power=_UNDAMPED_POWER)
        del obstacles["ramp_steps"]
    # A script that says when the delay starts asks for the delay.
    asked = set() if arguments["delay_start"] is None else {"delay"}
    obstacles = {k: why for k, why in obstacles.items() if k not in asked}
    values = {k: v for k, v in values.items() if not _is_given(k, arguments)}
    if not values.get("least_density"):
        obstacles.pop("least_density", None)
    left_off = {k: why for k, why in {**obstacles, **preset.obstacles}.items() if k in values}
    values = {k: v for k, v in values.items() if k not in left_off}
    options = Options.of({**arguments, **values, "recipe": preset.name}, rule, gradient_name)
    unset = {name for name in values_of("recommended") if not _is_given(name, arguments)}
    impossible = {"delay"} if arguments["lag"] != 1 else set()
    choices = Choices(
        frozenset(unset - asked - impossible), (*left_off.items(),), is_default, share
    )
    return replace(options, choices=choices)


def for_muon(options: Options) -> Options:
    """Returns SparseMuon's options. Raises ValueError for those that it cannot have."""
    if options.buckets != 0:
        raise ValueError(
            "SparseMuon needs all gradients before it sends any, so it cannot have "
            "overlap_backward, buckets, a bfloat16 residual, or a trainer's own gradient buffers"
        )
    if options.recipe == "adaptive" and options.has_chosen("density"):
        options = replace(options, density=_MUON_ADAPTIVE_DENSITY)
    return replace(options, has_muon=True)


def fit_to_groups(options: Options, groups: Sequence[Mapping[str, Any]]) -> Options:
    """Leaves off the parts that the parameter groups have no use for."""
    if options.recipe is None:
        trained = {p for group in groups for p in group["params"] if p.requires_grad}
        return fit_default(options, groups, trained)
    if not any(p.is_cuda for group in groups for p in group["params"]):
        options = without(options, {"transport": ""})
    is_dense = all((group.get("density") or options.density) == 1 for group in groups)
    # A delay that the script has asked for needs damping at any density.
    if is_dense and options.has_chosen("damping") and can_do_without(options, "delay"):
        parts = "damping", "ramp_steps", "delay"
        options = without(options, dict.fromkeys(parts, "the density is 1"))
    if options.least_density and is_dense:
        options = without(options, {"least_density": "the density is 1"})
    return options


def fit_default(
    options: Options, groups: Sequence[Mapping[str, Any]], trained: Container[object]
) -> Options:
    """Turns the default off while all `trained` parameters are sent in every step, and on again
    once some are not. Options without the default stay as they are."""
    if options.recipe is not None or not options.choices.is_default:
        return options
    # A pipeline stage without matrices has the default too, since all stages must agree.
    is_stage = options.pipeline_group is not None
    sparse = (g["params"] for g in groups if (g.get("density") or options.density) != 1)
    if not any(is_stage or any(p.dim() > 1 and p in trained for p in each) for each in sparse):
        return replace(options, damping=_OFF["damping"], ramp_steps=_OFF["ramp_steps"])
    if options.ramp_steps != _OFF["ramp_steps"]:
        return options
    values = values_of(None)
    return replace(options, damping=values["damping"], ramp_steps=values["ramp_steps"])


def can_do_without(options: Options, part: str) -> bool:
    """Whether `part` is off, or only the recipe has asked for it."""
    return options.has_chosen(part) or getattr(options, part) == _OFF[part]


def without(options: Options, obstacles: Obstacles) -> Options:
    """Leaves these parts off for good, unless the script has asked for them."""
    for part, why in obstacles.items():
        if not options.has_chosen(part):
            continue
        choices = options.choices._replace(names=options.choices.names - {part})
        if getattr(options, part) != _OFF[part]:
            choices = choices._replace(left_off=(*choices.left_off, (part, why)))
        changes = {part: _OFF[part], "choices": choices}
        if part == "delay":
            changes["delay_start"] = -1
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
    shown["overlap_backward"] = options.overlap_backward
    shown["ramp_steps"] = max(options.ramp_steps, 0)
    if not options.least_density:
        del shown["least_density"]
    if options.delay_start >= 0:
        shown["delay_start"] = options.delay_start
    return ", ".join(f"{name}={value!r}" for name, value in shown.items())


def _is_given(name: str, arguments: Mapping[str, Any]) -> bool:
    if name in ("ramp_steps", "transport"):
        return arguments[name] is not None
    return not isinstance(arguments[name], NotGiven)


def _obstacles_in(arguments: Mapping[str, Any]) -> dict[str, str]:
    found = {}
    if _is_given("damping", arguments) and arguments["damping"] == 0:
        # Without damping, so short a warm-up and so early a delay would cost loss.
        found["ramp_steps"] = found["delay"] = found["least_density"] = "damping is 0"
    if _is_given("density", arguments) and arguments["density"] == 1:
        found["least_density"] = "the density is 1"
    if (lag := arguments["lag"]) != 1:
        found["delay"] = found["least_density"] = f"lag is {lag}"
    if not dist.is_gloo_available():
        found["transport"] = "torch was built without gloo"
    return found
