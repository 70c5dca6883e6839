# SPDX-License-Identifier: Apache-2.0
"""Runs parts of gpu-test or gpu-bench, and appends each result to a report in the folder OUT.

Arguments after -- go to the parts' programs. The exit code is 1 if a case has failed, and
otherwise 3 if a time limit has left cases unrun.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import sys
import time
from pathlib import Path

from .parts import PARTS, Part
from .runner.job import Job
from .runner.node import Node
from .runner.process import ROOT, interrupted
from .runner.report import FAILED, NOT_RUN, Report


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu", description=__doc__)
    add = parser.add_argument
    add("command", choices=PARTS)
    add("parts", nargs="*", metavar="PART[=SECONDS]", help="with its time limit (default: all)")
    add("--list", action="store_true", help="only list the parts")
    add("--limit", type=float, default=480, help="seconds per part (default: %(default)s)")
    add("--out", type=Path, default=os.environ.get("SCAPE_OUT", "scape-gpu"), help="a folder")
    jobs = os.environ.get("SCAPE_JOBS", len(os.sched_getaffinity(0)))
    add("--jobs", type=int, default=jobs, help="cores to use (default: %(default)s)")
    add("-k", default="", metavar="REGEX", help="only the cases and programs that match")
    add("--tiny", action="store_true", help="the smallest sizes, for a rehearsal")
    add("--emulator", type=Path, metavar="GPULESS", help="run under this emulator's launcher")
    add("--programs", type=Path, default=ROOT / "programs", help="CMake's build folder")
    return parser


def choose_parts(args: argparse.Namespace) -> list[tuple[Part, float]]:
    """Returns the parts in the order given, with their time limits."""
    known = {part.name: part for part in PARTS[args.command]}
    chosen = []
    for word in args.parts or known:
        name, _, seconds = word.partition("=")
        if name not in known:
            raise ValueError(f"{name} is not one of the parts: {', '.join(known)}")
        chosen.append((known[name], float(seconds or args.limit)))
    return chosen


def main(words: list[str]) -> int:
    parser = make_parser()
    end = words.index("--") if "--" in words else len(words)
    args, options = parser.parse_intermixed_args(words[:end]), words[end + 1 :]
    try:
        chosen, selection = choose_parts(args), re.compile(args.k)
    except (ValueError, re.error) as error:
        parser.error(str(error))
    if args.list:
        print("\n".join(f"{part.name:16}{part.description}" for part, _ in chosen))
        return 0
    node = Node.find(args.programs.resolve(), args.emulator and args.emulator.absolute())
    if not node.devices:
        parser.error("there is no usable CUDA device, and no --emulator")
    out = args.out.resolve()
    out.mkdir(parents=True, exist_ok=True)
    report = Report(out / f"gpu-{args.command}.txt")
    version = "".join(path.read_text().strip() + ", " for path in ROOT.glob("VERSION"))
    now = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())
    report.write(f"== {now}, {version}devices: {', '.join(node.devices)}")
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, lambda *_: interrupted.set())
    for part, seconds in chosen:
        start, workers = time.monotonic(), max(1, args.jobs)
        report.begin(part.name)
        part.run(Job(node, report, out, start + seconds, workers, args.tiny, selection, options))
        seconds = time.monotonic() - start
        report.write(f"== {part.name}: {report.summary(part.name)} in {seconds:.0f} s")
    print(f"== report: {report.path}")
    return 1 if report.has(FAILED) else 3 if report.has(NOT_RUN) else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
