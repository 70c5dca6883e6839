# SPDX-License-Identifier: Apache-2.0
"""The statistics that ranks exchange while steps are skipped, and the rules that find the faulty
replica from them."""

from collections.abc import Sequence
from typing import NamedTuple

# A replica is faulty after this many consecutive non-finite gradients, if another's were finite.
PATIENCE = 6
SCALE_RANGE = 2.0**12  # The loss scales that healthy replicas need may differ by this factor.
STOP_FACTOR = 4  # A run is stopped after STOP_FACTOR * patience consecutive skipped steps.


class Symptoms(NamedTuple):
    """What a rank or replica has observed during a streak of skipped steps.

    Attributes:
        row: the number of consecutive skipped steps.
        bad, good: for how many of the latest steps its own gradient was non-finite, or finite.
        has_gradient: whether its latest gradient was nonzero.
        patience: the `bad` steps that an overflow of a loss scale or a bad batch can explain.
        scale: the loss scale before the streak, or 0.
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
    """Returns whether `own` has had non-finite gradients for too long while another replica's were
    finite. Replicas with a zero gradient are ignored, since zero is finite at any loss scale."""
    witnessed = max((each.good for each in replicas if each.has_gradient), default=0)
    return min(own.bad, witnessed) >= own.patience


def why_hopeless(replicas: Sequence[Symptoms]) -> str:
    """Returns an error message if the run has skipped many steps in a row and removing replicas
    would not help. Otherwise returns an empty string."""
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
