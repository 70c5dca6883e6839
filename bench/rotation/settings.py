# SPDX-License-Identifier: Apache-2.0
"""The sizes of the experiment, and the settings of one run."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

ADAM, DAMPED, ROTATION = "adam", "damped", "2nd-bilateral"
PAPER_STAGES = 32
PAPER_SLOWDOWNS = {
    ADAM: 5.81,
    ROTATION: 1.27,
    "2nd-unilateral": 1.66,
    "1st-bilateral": 1.77,
    "1st-unilateral": 2.55,
}
METHODS = (*PAPER_SLOWDOWNS, DAMPED)


@dataclass(frozen=True)
class Size:
    """A model and its training. The defaults are the paper's; the steps are inferred."""

    layers: int = 32
    width: int = 384
    heads: int = 6
    vocabulary: int = 50257
    context: int = 512
    batch: int = 8
    steps: int = 250_000
    warmup: int = 3000
    cosine: bool = True  # otherwise the rate stays constant
    beta2: float = 0.999
    branch_scale: float = 1.0  # multiplies what a block adds to the residual stream


@dataclass(frozen=True)
class Run:
    size: Size
    method: str
    stages: int
    lr: float
    seed: int

    def lr_at(self, step: int) -> float:
        decay = 0.55 + 0.45 * math.cos(math.pi * step / self.size.steps) if self.size.cosine else 1
        return self.lr * min((step + 1) / self.size.warmup, decay)

    def __str__(self) -> str:
        return f"{self.method}-stages{self.stages}-lr{self.lr:g}"


@dataclass(frozen=True)
class Experiment:
    size: Size
    methods: tuple[str, ...] = (ADAM, ROTATION)
    stages: tuple[int, ...] = (1, PAPER_STAGES)
    lr: float = 1e-3
    target: float | None = None  # with a target, runs end there, and the rates are searched


SMALL = Size(
    width=48,
    heads=2,
    vocabulary=2048,
    context=32,
    steps=20_000,
    warmup=50,
    cosine=False,
    beta2=0.95,
    branch_scale=1 / 32,  # or this narrow, deep model would long stay at the unigram loss
)
EXPERIMENTS = {
    "paper": Experiment(Size()),
    "small": Experiment(
        SMALL,
        methods=(ADAM, ROTATION, DAMPED),
        stages=(1, 8, PAPER_STAGES),
        lr=4e-3,
        target=5.3,
    ),
    "tiny": Experiment(
        replace(SMALL, layers=4, width=16, context=16, steps=100, warmup=10),
        stages=(1, 4),
        lr=8e-3,
    ),
}
