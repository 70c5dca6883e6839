# SPDX-License-Identifier: Apache-2.0
"""A training run on a link, and the stored record of it."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from ..convergence.files import digest, replacing
from ..convergence.settings import Run

METHODS = {
    "dense": "DDP",
    "diloco": "DiLoCo",
    "muloco": "MuLoCo",
    "sparseloco": "SparseLoCo",
    "scape": "scape",
}


@dataclass(frozen=True)
class Trial:
    run: Run
    link: str  # of the real set-up, like the next two
    parameters: float
    compute_seconds: float
    steps: int  # those of the run that are taken

    def __post_init__(self) -> None:
        run = self.run
        if (run.workload, run.rule) != ("llama", "adamw") or run.method not in METHODS:
            raise ValueError(f"{run}: expected the Llama, AdamW, and one of {', '.join(METHODS)}")
        if run.flush or run.micro_batches > 1 or run.ranks < 2:
            raise ValueError(f"{run}: expected several ranks, no flush and no micro-batches")
        if run.weights != "float32":
            raise ValueError(f"{run}: expected float32 weights")

    def __str__(self) -> str:
        return f"{self.link} {self.run}"

    @property
    def method(self) -> str:
        return "SparseMuon" if self.run.muon else METHODS[self.run.method]

    def path(self, folder: Path) -> Path:
        return folder / f"{self.run.method}-{digest(self)}.json"


@dataclass(frozen=True)
class Record:
    seconds: list[float]  # rank 0's clock after 0, 1, 2, ... steps
    held_up: list[float]  # per step, the longest that a rank waited for a core
    losses: list[tuple[int, float]]  # on validation data, after so many steps
    wire_bytes: int  # that rank 0's host sent, with all headers
    # For scape, rank 0's seconds of waiting and the density, in each step.
    reports: list[tuple[float, float]] = field(default_factory=list)

    @staticmethod
    def load(path: Path) -> Record:
        try:
            return Record(**json.loads(path.read_text())["record"])
        except (ValueError, KeyError, TypeError) as error:
            raise ValueError(f"{path} is corrupt; delete it to repeat the run") from error

    def save(self, trial: Trial, folder: Path) -> None:
        with replacing(trial.path(folder)) as partial:
            partial.write_text(json.dumps({"trial": asdict(trial), "record": asdict(self)}) + "\n")
