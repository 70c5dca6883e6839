# SPDX-License-Identifier: Apache-2.0
"""Trains with scape, dense AdamW and peers, and compares their validation loss and traffic.

Finished runs are kept, so repeating a command resumes it. See docs/results/running.md.
"""

from __future__ import annotations

import argparse
import signal
import sys
from pathlib import Path

from .corpus import Corpus
from .files import ROOT
from .native import Library
from .scheduler import run_all
from .settings import Run
from .store import Store
from .suites import SUITES, select, with_baselines
from .table import markdown, sections_of


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m bench.convergence", description=__doc__)
    add = parser.add_argument
    default_folder = ROOT / "build/convergence"
    add("runs", nargs="+", help=f"{', '.join(SUITES)}, or quoted settings: 'ranks=4,16 skew=1'")
    add("--only", action="append", default=[], metavar="SETTINGS", help="keep the matching runs")
    add("--set", action="append", default=[], metavar="SETTINGS", help="change every run")
    add("--seeds", type=positive, metavar="N", help="use the seeds 1 to N")
    add("--no-baselines", action="store_true", help="do not train missing dense baselines")
    add("--jobs", type=positive, default=1, metavar="N", help="runs at a time [1]")
    add("--include", type=Path, default=ROOT / "include", help="scape's headers [include]")
    add("--corpus", type=Path, help="a folder with four subfolders of text")
    add("--out", type=Path, default=default_folder, help="for results [build/convergence]")
    add("--cache", type=Path, default=default_folder, help="for builds [build/convergence]")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--list", action="store_true", help="only list the runs and their state")
    mode.add_argument("--report", action="store_true", help="only report the finished runs")
    return parser.parse_intermixed_args()


def report(runs: list[Run], store: Store, out: Path) -> None:
    results = {run: result for run in runs if (result := store.load(run))}
    sections = sections_of(results)
    text = markdown(sections)
    text += f"{len(results)} of {len(runs)} runs are finished. Headers: {store.library.version}.\n"
    print(text, end="")
    out.mkdir(parents=True, exist_ok=True)
    (out / "table.md").write_text(text)
    from .plot import plot  # --help and --list work without matplotlib

    plot(sections, out / "plot.svg")
    print(f"Wrote {out / 'table.md'} and {out / 'plot.svg'}")


def main() -> int:
    options = parse_arguments()
    if options.seeds:
        options.set.append("seed=" + ",".join(str(seed + 1) for seed in range(options.seeds)))
    runs = select(options.runs, " ".join(options.set), " ".join(options.only))
    if not options.no_baselines:
        runs = with_baselines(runs)
    library = Library(options.include, options.cache)
    store = Store(options.out / "runs", Corpus(options.corpus), library)
    missing = [run for run in runs if not store.load(run)]
    if options.list:
        for run in runs:
            print("todo" if run in missing else "done", run)
        return 0
    failures = [] if options.report else run_all(missing, store, options.jobs)
    report(with_baselines(runs), store, options.out)
    for failure in failures:
        print(failure, file=sys.stderr)
    return 1 if failures else 0


if __name__ == "__main__":
    for stop in (signal.SIGINT, signal.SIGTERM):  # unwind, which stops the child processes
        signal.signal(stop, lambda number, _frame: sys.exit(128 + number))
    try:
        sys.exit(main())
    except ModuleNotFoundError as error:
        sys.exit(f"convergence: {error}; run pip install -r bench/convergence/requirements.txt")
    except (OSError, RuntimeError, ValueError) as error:
        sys.exit(f"convergence: {error}")
