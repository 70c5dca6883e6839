# SPDX-License-Identifier: Apache-2.0
"""Trains a run as far as it is needed, from its last snapshot."""

from __future__ import annotations

import json
import math
import statistics
import sys
from dataclasses import dataclass
from pathlib import Path

import torch

from ..convergence.files import digest
from ..convergence.snapshots import Done, Snapshots
from .curves import Curve, steps_to
from .pipeline import Pipeline
from .settings import Run
from .text import Text

VALIDATION_BATCHES = 16
SNAPSHOT_SECONDS = 900.0  # a snapshot of the paper's model has up to 9 GB
CURVE, STATE = "curve.json", "state.pt"


def read_curve(snapshot: Path) -> Curve:
    return dict(json.loads((snapshot / CURVE).read_text()))


class Training:
    def __init__(self, run: Run, text: Text, device: torch.device) -> None:
        self.run, self.text, self.device = run, text, device
        self.pipeline = Pipeline(run, device)
        self.curve: Curve = {0: self.validation_loss()}

    def validation_loss(self) -> float:
        size, model, seeds = self.run.size, self.pipeline.model, map(str, range(VALIDATION_BATCHES))
        batches = (self.text.batch(size, seed, held_out=True) for seed in seeds)
        with torch.no_grad():
            return statistics.fmean(float(model(batch.to(self.device))) for batch in batches)

    def advance(self) -> None:
        """Trains up to the next validation. They are a tenth of the steps so far apart."""
        run, start = self.run, max(self.curve)
        end = min(start + min(max(50, start // 10), 1000), run.size.steps)
        for step in range(start, end):
            batch = self.text.batch(run.size, f"{run.seed} {step}")
            self.pipeline.step(step, batch.to(self.device, non_blocking=True))
        self.curve[end] = self.validation_loss()
        print(f"{run}: step {end}, loss {self.curve[end]:.3f}", file=sys.stderr)

    def save(self, folder: Path) -> None:
        torch.save(self.pipeline.state_dict(), folder / STATE)
        (folder / CURVE).write_text(json.dumps([*self.curve.items()]))

    def load(self, folder: Path) -> None:
        self.pipeline.load_state_dict(torch.load(folder / STATE, map_location="cpu"))
        self.curve = read_curve(folder)


@dataclass(frozen=True)
class Trainer:
    text: Text
    device: torch.device
    folder: Path

    def curve(self, run: Run, target: float = -math.inf, limit: float = math.inf) -> Curve:
        """The run's losses, at least up to `target`, step `limit`, its divergence or its end."""

        def suffices(curve: Curve) -> bool:
            last = max(curve)
            has_ended = last >= min(limit, run.size.steps) or not math.isfinite(curve[last])
            return has_ended or math.isfinite(steps_to(curve, target))

        folder = self.folder / f"{run}-{digest(run, self.text.version)}"
        snapshots = Snapshots(folder, SNAPSHOT_SECONDS)
        if (found := snapshots.complete()) and suffices(curve := read_curve(found[-1])):
            return curve
        training = Training(run, self.text, self.device)
        snapshots.restore(training)
        while not suffices(training.curve):
            training.advance()
            save = snapshots.save if suffices(training.curve) else snapshots.save_if_due
            save(training, Done(max(training.curve)))
        return training.curve
