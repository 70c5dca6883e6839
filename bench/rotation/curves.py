# SPDX-License-Identifier: Apache-2.0
"""The steps to a loss, and the search for the learning rate that needs the fewest."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

from .settings import Run

Curve = dict[int, float]  # validation loss by step, in ascending order


def steps_to(curve: Curve, target: float) -> float:
    """Interpolates the first crossing. Returns infinity if there is none."""
    if curve[0] <= target:
        raise ValueError(f"the loss {target:.3f} needs no training, which begins at {curve[0]:.3f}")
    points = [*curve.items()]
    for (start, above), (end, below) in zip(points, points[1:]):
        if below <= target:
            return start + (end - start) * (above - target) / (above - below)
    return math.inf


def tuned(run: Run, target: float, train: Callable[[Run, float, float], Curve]) -> Run:
    """Halves or doubles the rate until neither neighbour is faster. `train(run, target, limit)`
    may stop at step `limit`, where a run has lost."""
    fewest = steps_to(train(run, target, math.inf), target)
    for factor in 0.5, 2:
        while True:
            neighbour = replace(run, lr=factor * run.lr)
            steps = steps_to(train(neighbour, target, fewest), target)
            if steps >= fewest:
                break
            run, fewest = neighbour, steps
    return run
