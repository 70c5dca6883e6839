# SPDX-License-Identifier: Apache-2.0
"""Validates the argument `also_steps`: optimizers with other replicas that share a step."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple, TypeVar

from .._comm.topology import ranks_of
from .._model.parallel import ModelParts

Optimizer = TypeVar("Optimizer")


class Member(NamedTuple):
    """What has to fit between optimizers that share a step."""

    parts: ModelParts
    overlap_backward: bool
    max_grad_norm: float | None
    first_delayed_step: int | None


def optimizers_of(
    value: object, kind: type[Optimizer], shares_step: Callable[[Optimizer], bool]
) -> list[Optimizer]:
    """The argument as a list. Raises TypeError or ValueError, on this rank only."""
    given = [] if value is None else [*value] if isinstance(value, Iterable) else [value]
    found: list[Optimizer] = []
    for other in given:
        if not isinstance(other, kind):
            raise TypeError(
                f"also_steps has a {type(other).__name__}, expected scape's optimizers; others "
                "join with average_gradients()"
            )
        if other in found or shares_step(other):
            raise ValueError("also_steps has an optimizer that already shares its step")
        found.append(other)
    return found


def expect_joinable(leader: Member, other: Member) -> None:
    """Raises ValueError, on this rank only."""
    parts, theirs = leader.parts, other.parts
    if other.overlap_backward != leader.overlap_backward:
        raise ValueError("overlap_backward must be the same for the optimizers of also_steps")
    if other.first_delayed_step != leader.first_delayed_step:
        raise ValueError(
            "delay, and the step at which it starts, must be the same for the optimizers of "
            "also_steps"
        )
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
