# SPDX-License-Identifier: Apache-2.0
"""Trains a small Llama with DDP, scape and its peers over emulated links, against a clock.

Finished runs are kept, so repeating a command resumes it. See docs/results/time_to_loss.md.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import sys
from importlib.util import find_spec
from multiprocessing.process import BaseProcess
from pathlib import Path

from ..convergence.command import positive, run_command
from ..convergence.corpus import Corpus
from ..convergence.files import ROOT
from ..convergence.native import Library
from ..convergence.scheduler import run_processes
from ..convergence.settings import Run
from ..convergence.suites import BEST_BATCH, select
from ..step.launcher import LOOPBACK
from . import suite
from .network import bits_per_second
from .table import markdown
from .trial import Record, Trial


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m bench.time_to_loss", description=__doc__)
    add, default = parser.add_argument, "[%(default)s]"
    add("runs", nargs="*", help=f"quoted settings of bench.convergence, on top of '{BEST_BATCH}'")
    add(
        "--links",
        nargs="+",
        default=list(suite.RUNS),
        help="RATE[,RATE...]:ROUND_TRIP, or loopback",
    )
    add("--size", type=positive, default=suite.SIZE, help=f"million real parameters {default}")
    add("--compute-ms", type=positive, default=suite.COMPUTE_MS, help=f"of a real step {default}")
    add("--newton-schulz-ms", type=int, default=suite.NEWTON_SCHULZ_MS, help=f"the same {default}")
    add("--targets", nargs="+", type=float, default=suite.TARGETS, help="validation losses")
    add("--jobs", type=positive, default=1, metavar="N", help=f"runs at a time {default}")
    add("--corpus", type=Path, help="a folder with four subfolders of text")
    add("--out", type=Path, default=ROOT / "build/time_to_loss", help="[build/time_to_loss]")
    add("--cache", type=Path, default=ROOT / "build/convergence", help="[build/convergence]")
    add("--report", action="store_true", help="only report the finished runs")
    return parser.parse_args()


def runs_of(lines: list[str]) -> list[Run]:
    return select([f"{BEST_BATCH} {line}" for line in lines])


def trials_on(link: str, options: argparse.Namespace) -> list[Trial]:
    if link != LOOPBACK:
        bits_per_second(link)
    lines = options.runs or suite.RUNS.get(link, suite.RUNS[suite.FAST])
    sampled = suite.SAMPLED.get(link, {})
    steps = {run: count for line, count in sampled.items() for run in runs_of([line])}

    def trial_of(run: Run) -> Trial:
        has_muon = run.muon or run.method == "muloco"
        seconds = (options.compute_ms + has_muon * options.newton_schulz_ms) / 1e3
        return Trial(run, link, options.size * 1e6, seconds, steps.get(run, run.steps))

    return [*map(trial_of, runs_of(lines))]


def train_all(trials: list[Trial], options: argparse.Namespace) -> list[str]:
    """Returns a message for each trial that failed."""
    os.environ.update(OMP_NUM_THREADS="1", MKL_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")
    from ..convergence.language import cached_tokens  # --help and --report work without torch
    from .training import train

    corpus, library = Corpus(options.corpus), Library(ROOT / "include", options.cache)
    library.build({"llama"}, jobs=1)
    cached_tokens(corpus, "", library.cache)
    fork = multiprocessing.get_context("fork")
    processes: list[BaseProcess] = [
        fork.Process(target=train, args=(trial, corpus, library, options.out), name=str(trial))
        for trial in trials
    ]
    return run_processes(processes, options.jobs)


def main() -> int:
    options = parse_arguments()
    trials = [trial for link in options.links for trial in trials_on(link, options)]
    paths = {trial: trial.path(options.out) for trial in trials}
    missing = [trial for trial, path in paths.items() if not path.exists()]
    failures = train_all(missing, options) if missing and not options.report else []
    records = {trial: Record.load(path) for trial, path in paths.items() if path.exists()}
    print(f"{markdown(records, options.targets)}{len(records)} of {len(paths)} runs are finished.")
    for failure in failures:
        print(failure, file=sys.stderr)
    if records and not find_spec("matplotlib"):
        print("time_to_loss: install matplotlib to get plot.svg", file=sys.stderr)
    elif records:
        from .plot import plot

        plot(records, options.out / "plot.svg")
    return 1 if failures else 0


if __name__ == "__main__":
    run_command("time_to_loss", main, also_needs="./examples/pytorch")
