# SPDX-License-Identifier: Apache-2.0
"""A run: its settings, and its folder <out>/<model>/<method>."""

from __future__ import annotations

import json
import math
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from ..convergence.files import replacing
from .errors import SettingsError
from .models import Model

SETTINGS, LOG, FINISHED = "settings.json", "steps.jsonl", "finished"
RECOMMENDED = "recommended"  # the run's name in --densities, and its folder


@dataclass(frozen=True)
class Setup:
    """What all runs of a model must share to be comparable."""

    model: Model
    data: str | None  # the prefix of a .bin and an .idx file
    nodes: int
    gpus_per_node: int
    transformer_impl: str
    seed: int
    megatron_flags: list[str]

    @property
    def gpus(self) -> int:
        return self.nodes * self.gpus_per_node

    @property
    def ranks_per_node(self) -> int:
        """scape's option. On a single node it would leave nothing to sparsify."""
        return self.gpus_per_node if self.nodes > 1 else 1

    @property
    def replicas(self) -> int:
        """Those that exchange sparse messages: the nodes, or the GPUs of a single node."""
        return self.gpus // self.ranks_per_node

    def dense_bytes(self) -> float:
        """What a GPU receives from other replicas in a ring all-reduce of float32 gradients."""
        return 2 * 4 * self.model.parameters * (self.replicas - 1) / self.gpus

    def entries(self) -> dict[str, Any]:
        entries = asdict(self)
        return {**entries.pop("model"), **entries}


@dataclass(frozen=True)
class Sparse:
    optimizer: str
    density: float
    wire: str
    ramp_steps: int
    ramp_power: float
    damping: int = 0
    delay: int = 0
    recommended: bool = False
    # scape then chooses the options, and a nonzero ramp_steps shortens its warm-up. The other
    # fields only serve the estimates, which must work without the package.
    recipe: str | None = None

    def options(self) -> dict[str, Any]:
        """Returns the fields that the worker passes to scape."""
        if self.recipe:
            ramp = {"ramp_steps": self.ramp_steps} if self.ramp_steps else {}
            return {"optimizer": self.optimizer, "recipe": self.recipe, **ramp}
        return {k: v for k, v in asdict(self).items() if k not in ("recommended", "recipe")}

    @property
    def name(self) -> str:
        if self.recommended:
            return RECOMMENDED
        name = f"{self.optimizer}-{self.density:g}-{self.wire}"
        if self.damping:
            return f"{name}-damped"
        if self.density < 1:
            name += f"-ramp{self.ramp_steps}"
        return name if self.ramp_power == 1 else f"{name}-power{self.ramp_power:g}"


@dataclass(frozen=True)
class Run:
    out: Path
    setup: Setup
    sparse: Sparse | None  # None is Megatron's own AdamW and all-reduce

    @property
    def is_damped(self) -> bool:
        return bool(self.sparse and self.sparse.damping)

    @property
    def is_recommended(self) -> bool:
        return bool(self.sparse and self.sparse.recommended)

    @property
    def method(self) -> str:
        return self.sparse.name if self.sparse else "dense"

    @property
    def name(self) -> str:
        return f"{self.setup.model.name}/{self.method}"

    @property
    def folder(self) -> Path:
        return self.out / self.name

    @property
    def checkpoints(self) -> Path:
        return self.folder / "checkpoints"

    @property
    def tracker(self) -> Path:
        """Megatron writes the step there once a checkpoint is complete."""
        return self.checkpoints / "latest_checkpointed_iteration.txt"

    def saved_step(self) -> int:
        text = self.tracker.read_text().strip() if self.tracker.exists() else ""
        return int(text) if text.isdigit() else 0

    def has_reached(self, stop: int | None) -> bool:
        return (self.folder / FINISHED).exists() or self.saved_step() >= (stop or math.inf)

    def store(self) -> None:
        settings = {"setup": asdict(self.setup), "sparse": self.sparse and asdict(self.sparse)}
        with replacing(self.folder / SETTINGS) as partial:
            partial.write_text(json.dumps(settings, indent=2) + "\n")


def load_run(folder: Path) -> Run:
    try:
        settings = json.loads((folder / SETTINGS).read_text())
        setup = Setup(**{**settings["setup"], "model": Model(**settings["setup"]["model"])})
        sparse = settings["sparse"] and Sparse(**settings["sparse"])
    except (KeyError, TypeError, ValueError):
        raise SettingsError(f"{folder / SETTINGS} is not a run's; choose another --out") from None
    run = Run(folder.parents[1], setup, sparse)
    if run.folder != folder:
        raise SettingsError(f"{folder} has the run {run.name}; rename it, or move it out")
    return run


def stored_runs(out: Path) -> list[Run]:
    """Each model's recommended run comes first, then dense, then the rest by falling density."""
    runs = [load_run(path.parent) for path in sorted(out.glob(f"*/*/{SETTINGS}"))]
    runs.sort(key=lambda run: -run.sparse.density if run.sparse else -2)
    return sorted(runs, key=lambda run: (run.setup.model.name, not run.is_recommended))
