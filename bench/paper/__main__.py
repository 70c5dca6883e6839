# SPDX-License-Identifier: Apache-2.0
"""Checks what the experiment needs, starts or resumes its runs, and writes the report."""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Iterator

from . import checks, launch
from .arguments import TINY_CORPUS, make_runs, parse
from .commands import Commands
from .errors import Refusal, SettingsError, refuse
from .plan import print_commands, print_needs
from .report import write_report
from .runs import Run
from .tokens import write_tiny_corpus


def unmet(args: argparse.Namespace, runs: list[Run], pending: list[Run]) -> Iterator[Refusal]:
    for run in runs:
        yield from checks.check_settings(run)
        yield from checks.check_stored(run)
        steps = run.setup.model.steps
        if args.stop and args.stop >= steps:
            yield SettingsError(f"--stop {args.stop} is not before the last step, {steps}")
    if not args.tiny:
        for setup in {run.setup.model.name: run.setup for run in pending}.values():
            yield from checks.check_data(setup)
    yield from checks.check_disk(args.out, pending)
    if args.slurm:
        yield from checks.check_slurm(args.sbatch)


def experiment(args: argparse.Namespace) -> int:
    runs, commands = make_runs(args), Commands(args.python, args.stop)
    pending = [run for run in runs if not run.has_reached(args.stop)]
    problems = list(unmet(args, runs, pending))
    print_needs(runs)
    for run in runs:
        if run not in pending:
            print(f"{run.name}: already at step {run.saved_step()}", flush=True)
    if args.dry_run:
        print_commands(pending, commands, args.sbatch if args.slurm else None)
        if problems:
            sys.stdout.flush()
            print("A real run would be refused:", file=sys.stderr)
            refuse(problems)
        print("A dry run checks neither the GPUs nor the packages.")
        return 0

    status = refuse(problems)
    # Under Slurm this is a login node, so each job checks its own GPUs.
    if pending and launch.call(commands.check(pending, devices=not args.slurm)):
        status = 2
    if status:
        return status
    if args.tiny and not (args.out / f"{TINY_CORPUS}.idx").exists():
        write_tiny_corpus(str(args.out / TINY_CORPUS))
    if args.slurm and pending:
        launch.submit(pending, commands, args.sbatch)
        return 0
    status = launch.train_here(pending, commands)
    return launch.call(commands.report(args.out)) or status


def main(argv: list[str] | None = None) -> int:
    args = parse(argv)
    try:
        if not args.report:
            return experiment(args)
        print(f"wrote {write_report(args.out)}")
    except Refusal as problem:
        return refuse([problem])
    except KeyboardInterrupt:
        print("bench.paper: interrupted; the same command resumes", file=sys.stderr)
        return 130
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the workers end too
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # a dry run is often piped to head
    sys.exit(main())
