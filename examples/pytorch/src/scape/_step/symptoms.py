# SPDX-License-Identifier: Apache-2.0
"""What ranks tell each other while steps are skipped, and whom that blames."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

PATIENCE = 6  # steps in which only some replicas' gradients are not finite
SCALE_RANGE = 2.0**12  # by which the loss scales that sound replicas need may differ
STOP_FACTOR = 4  # times the patience, after which a run that only skips is stopped


class Symptoms(NamedTuple):
    """The state of a rank or a replica in a row of skipped steps.

    Attributes:
        row: the length of that row.
        bad, good: the last steps of it in which its own gradient was not finite, or was finite.
        has_gradient: whether the last one was not zero.
        patience: the `bad` steps that an overflow of a loss scale or a bad batch can explain.
        scale: the loss scale before the row, or 0.
        dropped: why it has to leave, if so.
    """

    row: int = 0
    bad: int = 0
    good: int = 0
    has_gradient: bool = False
    patience: int = PATIENCE
    scale: float = 0.0
    dropped: str = ""


def combined(parts: Sequence[Symptoms]) -> Symptoms:
    """The symptoms of a replica, from those of its ranks and optimizers."""
    row, bad, good, has_gradient, patience, scale, dropped = zip(*parts)
    return Symptoms(
        max(row), max(bad), min(good), any(has_gradient), min(patience), max(scale), max(dropped)
    )


def is_sick(own: Symptoms, replicas: Sequence[Symptoms]) -> bool:
    """A replica without data proves nothing, since its gradient is finite at any scale."""
    witnessed = max((each.good for each in replicas if each.has_gradient), default=0)
    return min(own.bad, witnessed) >= own.patience


def why_hopeless(replicas: Sequence[Symptoms]) -> str:
    """Empty unless the run has skipped for long, and dropping replicas would not end that."""
    row = replicas[0].row
    is_long = row >= STOP_FACTOR * max(each.patience for each in replicas)
    if not is_long or any(is_sick(each, replicas) for each in replicas):
        return ""
    bad = [number for number, each in enumerate(replicas) if each.good < PATIENCE]
    who = "all replicas" if len(bad) == len(replicas) else f"replicas {bad}"
    cause = f", with an Inf or a NaN in the gradients of {who}" if bad else ""
    return (
        f"{row} steps in a row were skipped{cause}. Check the loss, the weights and the loss "
        "scale, or go back to a checkpoint"
    )
