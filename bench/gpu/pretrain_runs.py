# SPDX-License-Identifier: Apache-2.0
"""The settings of the pre-training runs, and their curves in the results folder."""

from __future__ import annotations

import ast
import math
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from . import records
from .records import Record

RESULTS = "pretrain.jsonl"
RANKS = 4  # A step has this many micro-batches. A dense run takes them all on one rank.
DENSE, SCAPE = "dense", "scape"
DENSE_MUON, MUON = "dense-muon", "muon"
NAMES = {DENSE: "dense AdamW", SCAPE: "scape", DENSE_MUON: "dense Muon", MUON: "SparseMuon"}
# Switching one part of the recipe off would take others with it, unless they are named.
RECIPE = {"damping": 8, "ramp_steps": 64, "delay": 1}
ABLATIONS: dict[str, dict[str, Any]] = {
    "no-delay": {"delay": 0},
    "no-damping": {"damping": 0},
    "no-sparsity": {"density": 1.0},
    "no-quantization": {"wire": "float32"},
}
TINY_RAMP_STEPS = 2  # A rehearsal reaches the delayed steps after this short warm-up.


class Case(NamedTuple):
    steps: int
    rows: int  # of a micro-batch
    rates: tuple[float, ...]
    validations: int
    validation_batches: int  # each of a step's size


CASES = {
    "123m": Case(steps=1000, rows=16, rates=(1e-3, 2e-3), validations=10, validation_batches=8),
    "wide": Case(steps=400, rows=4, rates=(2.5e-4, 5e-4), validations=8, validation_batches=8),
    "tiny": Case(steps=6, rows=2, rates=(1e-3, 1e-2), validations=2, validation_batches=1),
}


class Run(NamedTuple):
    case: str
    steps: int
    seed: int
    method: str  # a key of NAMES, or changes to scape's options: see options_of()
    lr: float

    @property
    def is_dense(self) -> bool:
        return self.method in (DENSE, DENSE_MUON)

    def __str__(self) -> str:
        return f"{self.case} {self.method} lr={self.lr:g} seed={self.seed}"


def options_of(method: str) -> dict[str, Any]:
    """Parses names of ABLATIONS and words such as damping=16, which are separated by commas."""
    options: dict[str, Any] = {}
    for word in [] if method in NAMES else method.split(","):
        name, has_value, text = word.partition("=")
        if word in ABLATIONS:
            options = {**RECIPE, **options, **ABLATIONS[word]}
        elif not has_value:
            raise ValueError(f"{word!r} is none of {', '.join(ABLATIONS)}, and no OPTION=VALUE")
        else:
            try:
                options[name] = ast.literal_eval(text)
            except (SyntaxError, ValueError):
                options[name] = text
    return options


@dataclass
class Curve:
    """What a run has recorded so far."""

    start: Record
    points: list[Record] = field(default_factory=list)
    end: Record | None = None

    @property
    def validation(self) -> dict[int, float]:
        return {point["step"]: point["validation"] for point in self.points}

    @property
    def loss(self) -> float:
        """The final validation loss, or infinity if the run is unfinished or has diverged."""
        loss = self.points[-1]["validation"] if self.end else math.inf
        return loss if math.isfinite(loss) else math.inf


def record(out: Path, run: Run, event: str, **values: Any) -> None:
    records.append(out / RESULTS, {**run._asdict(), "event": event, **values})


def read_curves(*files: Path) -> dict[Run, Curve]:
    """Returns the last attempt at each run."""
    curves: dict[Run, Curve] = {}
    for each in (each for file in files for each in records.read(file)):
        run = Run(*(each[name] for name in Run._fields))
        if each["event"] == "start":
            curves[run] = Curve(each)
        elif each["event"] == "point":
            curves[run].points.append(each)
        else:
            curves[run].end = each
    return curves


def best_dense(curves: dict[Run, Curve], like: Run) -> Run | None:
    """Returns the finished dense run with the lowest loss, of the same case, steps and seed."""
    peers = (run for run in curves if run == like._replace(method=DENSE, lr=run.lr))
    finished = (run for run in peers if curves[run].loss < math.inf)
    return min(finished, key=lambda run: curves[run].loss, default=None)


class Job(NamedTuple):
    """What one command trains. A rate of 0 stands for that of the best dense run."""

    runs: list[Run]
    out: Path
    cache: Path
    compiles: bool

    def remaining(self) -> list[Run]:
        """Returns the runs without a result, the dense ones first. Once those have finished, it
        fills in the others' rate."""
        curves = read_curves(self.out / RESULTS)
        finished = {run for run, curve in curves.items() if curve.end}
        dense = [run for run in self.runs if run.is_dense and run not in finished]
        others = [run for run in self.runs if not run.is_dense]
        if not dense and any(not run.lr for run in others):
            if (best := best_dense(curves, others[0])) is None:
                raise SystemExit(f"{self.out / RESULTS} has no dense run to take the rate from")
            others = [run._replace(lr=run.lr or best.lr) for run in others]
        return dense + [run for run in others if run not in finished]
