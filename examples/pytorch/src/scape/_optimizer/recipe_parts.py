# SPDX-License-Identifier: Apache-2.0
"""Leaves off a recipe's delay if it proves impossible only after the optimizer was made."""

from __future__ import annotations

from .._model import recipe
from .parameter_change import change_options
from .training import Training


def can_leave_delay_off(training: Training) -> bool:
    """Whether the script has asked for a delay in none of the optimizers that share the step."""
    return all(recipe.can_do_without(each.options, "delay") for each in _sharing_step(training))


def leave_delay_off(training: Training, why: str) -> None:
    """Collective. Turns the delay off in all optimizers that share the step, and keeps their
    state."""
    for each in _sharing_step(training):
        options = recipe.without(each.options, {"delay": why})
        if options.delay == each.options.delay:
            each.options = options
        else:
            change_options(each, options)


def match_followers(training: Training) -> None:
    """Collective. Turns the delay off in the optimizers of `also_steps` if `training` has none."""
    if not training.options.delay and any(other.options.delay for other in training.followers):
        leave_delay_off(training, "an optimizer that shares its step goes without")


def _sharing_step(training: Training) -> list[Training]:
    first = training.leader or training
    return [first, *first.followers]
