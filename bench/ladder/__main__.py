# SPDX-License-Identifier: Apache-2.0
"""Finds dense training's best rate on models of growing size, and runs undamped scape at it.

The three Llamas take about 6.5 CPU-hours. `pretrained` takes 2, and downloads distilgpt2 from
Hugging Face. Repeating a command resumes it. docs/results/convergence.md has the results.
"""

from __future__ import annotations

import argparse
import sys

from ..convergence.command import add_common_options, positive, run_command, store_of
from ..convergence.scheduler import run_all
from .report import markdown, plot, rows_of
from .rungs import DENSITIES, RUNGS


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m bench.ladder", description=__doc__)
    parser.add_argument("models", nargs="*", help=f"of {', '.join(RUNGS)} [all]")
    parser.add_argument("--report", action="store_true", help="only report the finished runs")
    parser.add_argument("--jobs", type=positive, default=1, metavar="N", help="runs at a time [1]")
    add_common_options(parser)
    options = parser.parse_intermixed_args()
    if unknown := sorted(set(options.models) - RUNGS.keys()):
        parser.error(f"unknown model '{unknown[0]}'; the models are {', '.join(RUNGS)}")
    return options


def main() -> int:
    options = parse_arguments()
    store = store_of(options)
    rungs = {name: rung for name, rung in RUNGS.items() if name in (options.models or RUNGS)}
    failures: list[str] = []
    while not (options.report or failures):
        # The longest first, so that the short ones fill the other jobs' time.
        if not (due := [run for rung in reversed(rungs.values()) for run in rung.due(store.load)]):
            break
        failures = run_all(due, store, options.jobs)
    rows = rows_of(rungs, store.load)
    print(f"{markdown(rows)}{len(rows)} of {len(rungs) * len(DENSITIES)} rows are finished.")
    if rows:
        plot(rows, path := options.out / "ladder.svg")
        print(f"Wrote {path}")
    for failure in failures:
        print(failure, file=sys.stderr)
    return 1 if failures else 0


if __name__ == "__main__":
    run_command("ladder", main)
