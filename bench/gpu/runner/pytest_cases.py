# SPDX-License-Identifier: Apache-2.0
"""Runs the GPU cases of tests/pytorch in parallel slices."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial

from .job import Job
from .process import ROOT, Command, Process, is_over
from .report import FAILED, NOT_RUN, VERDICT_LINE

PLANNED = "[case planned] "
SELECTION_VARIABLE = "SCAPE_TEST_SELECTION"


def run_slice(job: Job, slices: int, index: int) -> None:
    folder = ROOT / "tests/pytorch"
    words = ["-m", "pytest", "-qq", "--tb=short", "--no-summary", "--continue-on-collection-errors"]
    words += ["-p", f"{__package__}.pytest_plugin", "-p", "no:cacheprovider", f"--rootdir={folder}"]
    defaults = {
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "SCAPE_TEST_TIMEOUT": "600" if job.node.emulator else "60",
        "OMP_NUM_THREADS": "1",
    }
    command = job.node.python([*words, folder, *job.options], defaults)
    own = {"SCAPE_TEST_SLICE": f"{index}/{slices}", SELECTION_VARIABLE: job.selection.pattern}
    planned: dict[str, None] = {}
    output: list[str] = []
    with Process(Command(command.words, {**command.variables, **own})) as process:
        for line in process.lines(job.deadline):
            if line.startswith(PLANNED):
                planned[line.removeprefix(PLANNED)] = None
            elif match := VERDICT_LINE.search(line):
                planned.pop(match[2].partition("\t")[0], None)
                job.report.case(match[1], match[2].replace("\t", " "), output)
                output = []
            elif line.strip(".sFEx []%0123456789"):  # more than pytest's progress
                output.append(line)
    if process.exit_code is None and is_over(job.deadline):
        planned = planned or {f"slice {index} of pytest": None}
    elif planned or process.exit_code not in (0, 1, 5) or "Traceback" in "".join(output):
        job.report.case(FAILED, f"slice {index} of pytest; {process.ending()}", output)
    for name in planned:
        job.report.case(NOT_RUN, name)


def run_pytest(job: Job, slices: int) -> None:
    with ThreadPoolExecutor(slices) as pool:
        list(pool.map(partial(run_slice, job, slices), range(slices)))
