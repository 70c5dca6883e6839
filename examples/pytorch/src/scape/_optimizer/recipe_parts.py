# SPDX-License-Identifier: Apache-2.0
"""Leaves off a part of a recipe that proves impossible only after the optimizer was made."""

from __future__ import annotations

from .._model import recipe
from .parameter_change import change_options
from .training import Training


def can_leave_off(training: Training, part: str) -> bool:
    """Whether the script has asked for `part` in none of the optimizers that share the step."""
    return all(recipe.can_do_without(each.options, part) for each in _sharing_step(training))


def leave_off(training: Training, part: str, why: str) -> None:
    """Collective. Turns `part` off in all optimizers that share the step, and keeps their state."""
    for each in _sharing_step(training):
        options = recipe.without(each.options, {part: why})
        if getattr(options, part) == getattr(each.options, part):
            each.options = options
        else:
            change_options(each, options)


def match_followers(training: Training) -> None:
    """Collective. Turns off in the optimizers of `also_steps` what `training` lacks."""
    for part in ("delay", "overlap_backward") if training.followers else ():
        if not getattr(training.options, part):
            leave_off(training, part, "an optimizer that shares its step goes without")


def _sharing_step(training: Training) -> list[Training]:
    first = training.leader or training
    return [first, *first.followers]
