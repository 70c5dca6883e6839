# SPDX-License-Identifier: Apache-2.0
"""Settings that can change during training but are not part of the C++ optimizers' state. In a
regroup, all ranks copy them from the leader, the rank whose state the run continues from."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from .._comm import plain
from .._engine.parameter_set import ParameterSet
from .._model.groups import MESSAGE_OPTIONS
from .._state.format import plain_options


class SetNotes(NamedTuple):
    """Copies of the attributes of one ParameterSet and its Engine."""

    steps: list[int]
    withheld: set[int]
    has_moved: bool
    weight_residual_kept: bool
    constrained: list[int]

    @staticmethod
    def of(parameter_set: ParameterSet) -> SetNotes:
        engine, withheld = parameter_set.engine, set(parameter_set.withheld)
        steps, constrained = engine.steps.tolist(), parameter_set.constrained()
        return SetNotes(steps, withheld, engine.has_moved, engine.weight_residual_kept, constrained)

    def restore(self, parameter_set: ParameterSet) -> None:
        """Writes the saved attributes to `parameter_set` and its engine. The last two are left
        out, because they must already be set when the engine is constructed."""
        engine = parameter_set.engine
        engine.steps.copy_(torch.tensor(self.steps, device="cpu"))
        parameter_set.withheld, engine.has_moved = set(self.withheld), self.has_moved


class LeaderSettings(NamedTuple):
    """One optimizer's mutable settings. In a regroup each rank sends its own, and all ranks adopt
    those of the leader.

    Attributes:
        options: each parameter group's options, such as the learning rate that a scheduler has set.
        schedule: the history of the learning rates, as ScheduleWatch.notes() returns it.
        kept: the settings that a recipe may choose; see _state/saved_settings.py.
    """

    options: list[dict[str, Any]]
    max_grad_norm: float | None
    sets: list[SetNotes]
    schedule: dict[str, Any]
    kept: dict[str, Any]

    def merged(self, groups: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        """Returns copies of the parameter groups, updated with `self.options`. Any of the
        MESSAGE_OPTIONS that `self.options` lacks is removed from the copy."""
        return [
            {**{k: v for k, v in group.items() if k not in MESSAGE_OPTIONS}, **options}
            for group, options in zip(groups, self.options)
        ]


def set_options(groups: Sequence[dict[str, Any]], to: Sequence[dict[str, Any]]) -> None:
    """Sets the parameter groups' options to `to`. Groups and tensor-valued options are modified in
    place, because schedulers and compiled steps hold references to them."""
    for group, options in zip(groups, to):
        for name in {*MESSAGE_OPTIONS} - options.keys():
            group.pop(name, None)
        for name, value in options.items():
            if torch.is_tensor(group.get(name)):
                group[name].fill_(value.item() if torch.is_tensor(value) else value)
            else:
                group[name] = plain.like(group.get(name), value)


def options_of(group: dict[str, Any]) -> dict[str, Any]:
    """A parameter group's plain options, without the names of its parameters."""
    options = {**plain_options(group), "betas": tuple(map(float, group["betas"]))}
    options.pop("param_names", None)
    return {name: value for name, value in options.items() if plain.arrives_equal(name)}
