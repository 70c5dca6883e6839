# SPDX-License-Identifier: Apache-2.0
"""Checks that the README's call trains, saves and resumes on two ranks that share a GPU.

One run is uninterrupted. A second saves while a delayed step is in flight, and goes on in new
processes. Both must end with bitwise identical weights, or the exit status is 1. The losses and
the weights' hashes go to resume.jsonl.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from . import records
from .launch import run_ranks

RESULTS = "resume.jsonl"
RANKS = 2
DTYPES = "float32", "bfloat16"
UNINTERRUPTED, SAVING, RESUMED = "uninterrupted", "saving", "resumed"


class Job(NamedTuple):
    runs: tuple[str, ...]
    is_tiny: bool
    out: Path
    checkpoints: Path


def faults_of(runs: dict[str, records.Record]) -> Iterator[str]:
    whole, saving, resumed = runs[UNINTERRUPTED], runs[SAVING], runs[RESUMED]
    if not whole["losses"][-1] < whole["losses"][0]:
        yield "the loss has not fallen"
    for name, run in runs.items():
        if len(set(run["weights"])) > 1:
            yield f"the ranks of the {name} run have different weights"
    if saving["losses"] != whole["losses"][: len(saving["losses"])]:
        yield "the runs differ before the save, so training is not deterministic"
    if resumed["first_step"] != len(saving["losses"]):
        yield f"the run resumed at step {resumed['first_step']}, expected {len(saving['losses'])}"
    if resumed["weights"] != whole["weights"]:
        yield "the resumed run ends with other weights than the uninterrupted one"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu.resume", description=__doc__)
    parser.add_argument("--out", type=Path, required=True, help="the results folder")
    parser.add_argument("--tiny", action="store_true", help="rehearse")
    args = parser.parse_args()
    (args.out / RESULTS).unlink(missing_ok=True)
    with tempfile.TemporaryDirectory(prefix="scape-resume-") as folder:
        for runs in (UNINTERRUPTED, SAVING), (RESUMED,):
            run_ranks("resume_rank", Job(runs, args.tiny, args.out, Path(folder)), RANKS)
    results, has_failed = records.read(args.out / RESULTS), False
    for dtype in DTYPES:
        faults = [*faults_of({each["run"]: each for each in results if each["dtype"] == dtype})]
        verdict = f"FAILED: {'; '.join(faults)}" if faults else "resumes bitwise identically"
        print(f"{dtype}: {verdict}")
        has_failed |= bool(faults)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
