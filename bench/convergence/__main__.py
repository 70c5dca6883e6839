# SPDX-License-Identifier: Apache-2.0
"""Trains with scape, dense AdamW and peers, and compares their validation loss and traffic.

Finished runs are kept, so repeating a command resumes it. See docs/results/running.md.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from .command import add_common_options, positive, run_command, store_of
from .gap_table import gap_tables
from .scheduler import run_all
from .settings import Run
from .store import Store
from .suites import SUITES, select, with_baselines
from .table import markdown, sections_of


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m bench.convergence", description=__doc__)
    add = parser.add_argument
    add("runs", nargs="+", help=f"{', '.join(SUITES)}, or quoted settings: 'ranks=4,16 skew=1'")
    add("--only", action="append", default=[], metavar="SETTINGS", help="keep the matching runs")
    add("--set", action="append", default=[], metavar="SETTINGS", help="change every run")
    add("--seeds", type=positive, metavar="N", help="use the seeds 1 to N")
    add("--no-baselines", action="store_true", help="do not train missing dense baselines")
    add("--jobs", type=positive, default=1, metavar="N", help="runs at a time [1]")
    add_common_options(parser)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--list", action="store_true", help="only list the runs and their state")
    mode.add_argument("--report", action="store_true", help="only report the finished runs")
    return parser.parse_intermixed_args()


def report(runs: list[Run], store: Store, out: Path) -> None:
    results = {run: result for run in runs if (result := store.load(run))}
    sections = sections_of(results)
    text = markdown(sections) + gap_tables(sections)
    text += f"{len(results)} of {len(runs)} runs are finished. Headers: {store.library.version}.\n"
    print(text, end="")
    out.mkdir(parents=True, exist_ok=True)
    (out / "table.md").write_text(text)
    from .curve_plot import plot_curves  # --help and --list work without matplotlib
    from .plot import plot
    from .rate_plot import plot_rates

    plot(sections, out / "plot.svg")
    print(f"Wrote {out / 'table.md'} and {out / 'plot.svg'}")
    for draw, name in (plot_rates, "rates.svg"), (plot_curves, "first_steps.svg"):
        if draw(sections, out / name):
            print(f"Wrote {out / name}")


def main() -> int:
    options = parse_arguments()
    if options.seeds:
        options.set.append("seed=" + ",".join(str(seed + 1) for seed in range(options.seeds)))
    runs = select(options.runs, " ".join(options.set), " ".join(options.only))
    if not options.no_baselines:
        runs = with_baselines(runs)
    store = store_of(options)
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
    run_command("convergence", main)
