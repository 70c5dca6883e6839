# SPDX-License-Identifier: Apache-2.0
"""Runs the cases of doctest programs in parallel, so that a crash or a hang costs one case."""

from __future__ import annotations

import itertools
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from .job import Job
from .node import Sharing
from .process import Process, is_over
from .report import FAILED, NOT_RUN, SKIPPED, VERDICT_LINE

SANITIZER_PREFIX = "========= "
SANITIZER_NOTES = ("COMPUTE-SANITIZER", "ERROR SUMMARY", "RACECHECK SUMMARY")
SANITIZER_EXIT_CODE = 86
UNSUPPORTED_DEVICE = "Device not supported"


@dataclass(frozen=True)
class Case:
    program: Path
    number: int  # for doctest's --first and --last
    name: str
    sharing: Sharing = Sharing.NONE
    sanitizer: tuple[str, ...] = ()  # the command that precedes the program, ending in the tool

    def label(self) -> str:
        return ": ".join([*self.sanitizer[-1:], self.program.name, self.name])


def list_cases(job: Job, program: Path) -> list[Case]:
    command = job.node.program([program, "--list-test-cases", "--no-colors"])
    listing = subprocess.run(
        command.words, env=command.variables, capture_output=True, text=True, check=False
    )
    if listing.returncode != 0:
        job.report.case(FAILED, f"{program.name}; cannot start", listing.stderr.splitlines())
    lines = listing.stdout.splitlines()
    names = (line for line in lines if not line.startswith(("[doctest]", "=====")))
    return [Case(program, number, name) for number, name in enumerate(names, 1)]


def batches(cases: Sequence[Case], size: int) -> Iterator[list[Case]]:
    """Consecutive cases share a process, since creating CUDA contexts does not parallelize."""

    def run_of(entry: tuple[int, Case]) -> tuple[object, ...]:
        index, case = entry
        return case.program, case.sharing, case.sanitizer, case.number - index

    for _, entries in itertools.groupby(enumerate(cases), run_of):
        run = [case for _, case in entries]
        yield from (run[first : first + size] for first in range(0, len(run), size))


def has_sanitizer_error(output: Sequence[str]) -> bool:
    texts = (line.partition(SANITIZER_PREFIX)[2].strip() for line in output)
    return any(text and not text.startswith(SANITIZER_NOTES) for text in texts)


@dataclass(frozen=True)
class CaseRunner:
    job: Job
    defaults: Mapping[str, str] = field(default_factory=dict)  # of the environment
    silence: float = 60  # seconds without output after which a case fails on a GPU
    batch_size: int = 4

    def run(self, cases: Sequence[Case], workers: int) -> None:
        selected = [case for case in cases if self.job.selection.search(case.label())]
        size = max(1, min(self.batch_size, len(selected) // workers))
        with ThreadPoolExecutor(workers) as pool:
            list(pool.map(self._run_batch, batches(selected, size)))

    def _run_batch(self, cases: list[Case]) -> None:
        while cases and not is_over(self.job.deadline):
            self._run_until_failure(cases)
        for case in cases:
            self.job.report.case(NOT_RUN, case.label())

    def _run_until_failure(self, cases: list[Case]) -> None:
        """Removes the cases that get a verdict. After a failure, CUDA's context may be unusable."""
        job, first, start = self.job, cases[0], time.monotonic()
        span = f"--first={first.number}", f"--last={cases[-1].number}", "--no-colors"
        words: list[str | Path] = [*first.sanitizer, first.program, *span, *job.options]
        output: list[str] = []
        with Process(job.node.program(words, first.sharing, self.defaults)) as process:
            for line in process.lines(
                job.deadline, self.silence * (10 if job.node.emulator else 1)
            ):
                if UNSUPPORTED_DEVICE in line and first.sanitizer:
                    while cases:
                        job.report.case(SKIPPED, f"{cases.pop(0).label()}; {UNSUPPORTED_DEVICE}")
                    return
                if not cases or not (match := VERDICT_LINE.search(line)):
                    output.append(line)
                    continue
                case, verdict = cases.pop(0), FAILED if has_sanitizer_error(output) else match[1]
                reasons, seconds = match[2].removeprefix(case.name), time.monotonic() - start
                job.report.case(verdict, f"{case.label()}{reasons} ({seconds:.1f} s)", output)
                if verdict == FAILED:
                    return
                output, start = [], time.monotonic()
        if process.exit_code is None and is_over(job.deadline):
            if cases:
                cut = f"the part ended after {time.monotonic() - start:.0f} s of it"
                job.report.case(NOT_RUN, f"{cases.pop(0).label()}; {cut}", output)
        elif cases:
            job.report.case(FAILED, f"{cases.pop(0).label()}; {process.ending()}", output)
        elif process.exit_code not in (0, 77):  # With 77, every case was skipped.
            name = f"the process that began with {first.label()}; {process.ending()}"
            job.report.case(FAILED, name, output)
