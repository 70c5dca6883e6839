# SPDX-License-Identifier: Apache-2.0
"""What a run may have changed outside the engines' state, and all members take from the leader."""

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

    @staticmethod
    def of(parameter_set: ParameterSet) -> SetNotes:
        engine, withheld = parameter_set.engine, set(parameter_set.withheld)
        steps = engine.steps.tolist()
        return SetNotes(steps, withheld, engine.has_moved, engine.weight_residual_kept)

    def restore(self, parameter_set: ParameterSet) -> None:
        """Sets all but `weight_residual_kept`, which an engine needs when it is made."""
        engine = parameter_set.engine
        engine.steps.copy_(torch.tensor(self.steps, device="cpu"))
        parameter_set.withheld, engine.has_moved = set(self.withheld), self.has_moved


class LeaderSettings(NamedTuple):
    """Each rank offers its own, and all adopt the leader's.

    Attributes:
        options: of each parameter group, such as the learning rate that a scheduler has set.
        placeholders: whether the layout is that of a loaded state with them.
    """

    options: list[dict[str, Any]]
    max_grad_norm: float | None
    placeholders: bool
    sets: list[SetNotes]

    def merged(self, groups: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        """Copies of an optimizer's groups with these options. Absent MESSAGE_OPTIONS stay so."""
        return [
            {**{k: v for k, v in group.items() if k not in MESSAGE_OPTIONS}, **options}
            for group, options in zip(groups, self.options)
        ]


def set_options(groups: Sequence[dict[str, Any]], to: Sequence[dict[str, Any]]) -> None:
    """Writes in place, since schedulers and compiled steps refer to groups and tensors."""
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
