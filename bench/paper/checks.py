# SPDX-License-Identifier: Apache-2.0
"""What can be checked without the nodes: settings, data, disk space and sbatch."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from .commands import OWN_SBATCH_OPTIONS
from .errors import DataError, DiskError, Refusal, SettingsError, SlurmError
from .megatron_flags import own_flags
from .models import CORPORA
from .runs import Run, Setup, stored_runs
from .sizes import disk_bytes, readable
from .tokens import read_tokens

FEWEST_DOCUMENTS = 1000  # the test split is a thousandth of them


def check_settings(run: Run) -> Iterator[Refusal]:
    setup, model = run.setup, run.setup.model
    if setup.gpus < 2:
        yield SettingsError("one GPU has nothing to synchronize; use at least two")
    if model.batch % (setup.gpus * model.micro_batch):
        yield SettingsError(
            f"{model.name}'s batch of {model.batch} is no multiple of {setup.gpus} GPUs times a "
            f"micro-batch of {model.micro_batch}; change the GPUs or --micro-batch"
        )
    if run.sparse and run.sparse.ramp_steps > model.steps:
        yield SettingsError(
            f"--ramp-steps {run.sparse.ramp_steps} is more than the run's {model.steps} steps"
        )
    own = {word for word in own_flags(run, stop=1) if word.startswith("--")}
    for word in setup.megatron_flags:
        if (flag := word.partition("=")[0]) in own:
            yield SettingsError(f"--megatron-flags has {flag}, which this script sets itself")


def check_stored(run: Run) -> Iterator[Refusal]:
    """Runs of one model in one folder must be comparable, and a resumed run the same."""
    now, folder = run.setup.entries(), run.folder.parent
    for stored in stored_runs(run.out):
        before = stored.setup.entries()
        changed = [f"{k} {before[k]}, not {now[k]}" for k in now if before[k] != now[k]]
        if stored.folder.parent == folder and changed:
            yield SettingsError(
                f"the runs in {folder} have {'; '.join(changed)}. Repeat their flags, choose "
                "another --out, or delete that folder"
            )


def check_data(setup: Setup) -> Iterator[Refusal]:
    model = setup.model
    if setup.data is None:
        yield DataError(f"{model.name} needs --{model.family}-data: {CORPORA[model.family]}")
        return
    try:
        tokens = read_tokens(setup.data)
    except DataError as error:
        yield error
        return
    if tokens.largest_id >= model.vocabulary:
        yield DataError(
            f"{setup.data}.bin has the token id {tokens.largest_id}, but {model.name}'s vocabulary "
            f"has {model.vocabulary}; it needs {CORPORA[model.family]}"
        )
    if tokens.sequences < FEWEST_DOCUMENTS:
        yield DataError(
            f"{setup.data}.idx lists {tokens.sequences} documents, but the split into training, "
            f"validation and test data needs {FEWEST_DOCUMENTS}"
        )


def check_disk(out: Path, runs: list[Run]) -> Iterator[Refusal]:
    existing = next(folder for folder in (out, *out.parents) if folder.exists())
    if not (existing.is_dir() and os.access(existing, os.W_OK)):
        yield DiskError(f"{existing} is not a writable folder; choose another --out")
        return
    # A run that has saved holds about half of its peak already.
    needed = sum(disk_bytes(run) // (2 if run.saved_step() else 1) for run in runs)
    if (free := shutil.disk_usage(existing).free) < needed:
        yield DiskError(
            f"{existing} has {readable(free)} free, but the runs need about {readable(needed)}; "
            "choose another --out, or fewer --models or --densities"
        )


def check_slurm(options: list[str]) -> Iterator[Refusal]:
    if not shutil.which("sbatch"):
        yield SlurmError("sbatch is not on the PATH; without --slurm, the runs use this node")
    for word in options:
        name = word.partition("=")[0] if word.startswith("--") else word[:2]
        if name in OWN_SBATCH_OPTIONS:
            yield SlurmError(f"--sbatch has {name}, which the job script sets itself")
