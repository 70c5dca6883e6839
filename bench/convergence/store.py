# SPDX-License-Identifier: Apache-2.0
"""Finished runs: one JSON file each, named by a hash of what the result depends on."""

from __future__ import annotations

import json
import shutil
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path

from .corpus import Corpus, model_version
from .files import ROOT, digest, read_tree, replacing
from .native import Library
from .real_models import REAL_MODELS
from .settings import SMALL_LANGUAGE, Run

# Increase this with any change to a workload, a peer or a training loop that alters results.
REVISION = 2


@dataclass(frozen=True)
class Result:
    loss: float  # on validation data, after the last step
    parameters: int
    traffic: float  # bytes of the whole run, as a fraction of dense training's
    step_ms: float  # CPU time
    curve: list[float] = field(default_factory=list)  # each step's training loss: see CURVE_STEPS
    # These are the losses at the run's evaluation_steps, on a part of the validation data.
    validation: list[float] = field(default_factory=list)


def dense_bytes(parameters: int, ranks: int) -> float:
    """What one rank receives in a ring all-reduce of float32 gradients."""
    return 2 * 4 * parameters * (ranks - 1) / ranks


class Store:
    def __init__(self, folder: Path, corpus: Corpus, library: Library) -> None:
        self.folder = folder
        self.corpus = corpus
        self.library = library
        self.model_version = cache(model_version)
        support = ROOT / "examples/support"
        self.gpt_version = digest(read_tree(support, "gpt*"), read_tree(support, "corpus*"))

    def key(self, run: Run) -> dict[str, object]:
        key = {name: value for name, value in asdict(run).items() if run.uses(name)}
        for name in ("weights", "schedule"):
            if key[name] == getattr(Run, name):
                del key[name]  # results from before this setting stay valid
        key["revision"] = REVISION
        if run.workload == "train_gpt":
            key.update(corpus=self.corpus.gpt_version, model=self.gpt_version)
        elif run.workload in SMALL_LANGUAGE:
            key.update(corpus=self.corpus.pages_version)
        elif run.workload in ("llama", "finetune"):
            key.update(corpus=self.corpus.version, model=self.model_version(run.model))
        elif real := REAL_MODELS.get(run.workload):
            key.update(corpus=getattr(self.corpus, f"{real.text}_version"), model=real.name)
        if run.method == "scape":
            key.update(headers=self.library.version, program=self.library.sources[run.target])
        return key

    def path(self, run: Run) -> Path:
        name = f"{run.workload}-{run.method}-{digest(sorted(self.key(run).items()))}.json"
        return self.folder / name

    def snapshot_folder(self, run: Run) -> Path:
        return self.path(run).with_suffix(".unfinished")

    def load(self, run: Run) -> Result | None:
        path = self.path(run)
        try:
            return Result(**json.loads(path.read_text())["result"])
        except FileNotFoundError:
            return None
        except (ValueError, KeyError, TypeError) as error:
            raise ValueError(f"{path} is corrupt; delete it to repeat the run") from error

    def save(self, run: Run, result: Result) -> None:
        with replacing(self.path(run)) as partial:
            partial.write_text(json.dumps({"key": self.key(run), "result": asdict(result)}) + "\n")
        shutil.rmtree(self.snapshot_folder(run), ignore_errors=True)
