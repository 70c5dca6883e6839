# SPDX-License-Identifier: Apache-2.0
"""Validates the argument `also_steps`: optimizers with other replicas that share a step."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from .._model.parallel import ModelParts, ranks_of

if TYPE_CHECKING:
    from ..optimizer_base import OptimizerBase


def optimizers_of(value: object, kind: type[OptimizerBase]) -> list[OptimizerBase]:
    """The argument as a list. Raises TypeError or ValueError, on this rank only."""
    given = [] if value is None else [*value] if isinstance(value, Iterable) else [value]
    found: list[OptimizerBase] = []
    for other in given:
        if not isinstance(other, kind):
            raise TypeError(
                f"also_steps has a {type(other).__name__}, expected scape's optimizers; others "
                "join with average_gradients()"
            )
        if other in found or other._followers or other._led_by() is not None:
            raise ValueError("also_steps has an optimizer that already shares its step")
        found.append(other)
    return found


def expect_joinable(leader: OptimizerBase, parts: ModelParts) -> None:
    """Raises ValueError, on this rank only. `parts` are those that `leader` is about to get."""
    for other in leader._followers:
        theirs = other._replica.parts
        if (other._hooks is None) != (leader._hooks is None):
            raise ValueError("overlap_backward must be the same for the optimizers of also_steps")
        if other.max_grad_norm not in (None, leader.max_grad_norm):
            raise ValueError(
                f"an optimizer of also_steps has max_grad_norm={other.max_grad_norm}; leave it out "
                "there, since this one's applies to all"
            )
        if theirs.pipeline is not None and (
            parts.pipeline is None or ranks_of(theirs.pipeline) != ranks_of(parts.pipeline)
        ):
            raise ValueError(
                "an optimizer of also_steps has another pipeline_group; leave it out there, since "
                "this one's applies to all"
            )
        if theirs.stage_size() != parts.stage_size():
            raise ValueError(
                f"process_group and split cover {parts.stage_size()} ranks here and "
                f"{theirs.stage_size()} in an optimizer of also_steps, so ranks would get "
                "different norms; give that one split={expert-parallel group: its parameters}"
            )
