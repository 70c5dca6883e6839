# SPDX-License-Identifier: Apache-2.0
"""Divides the C++ test cases into parts, and chooses how their ranks share the only GPU."""

from __future__ import annotations

import os
import re
import shutil
from dataclasses import replace
from pathlib import Path

from .doctest_cases import SANITIZER_EXIT_CODE, Case, CaseRunner, batches, list_cases
from .job import Job
from .node import Sharing
from .report import SKIPPED

# These patterns match a case's label.
RANKS_ARE_PROCESSES = re.compile(
    "^nccl_(processes|sites):|ranks are processes|a rank's process is killed|a kernel faults"
)
# What thread_nccl.cpp cannot do. These cases get NVIDIA's NCCL, and skip what needs two devices.
NEEDS_NCCL = re.compile(
    "|".join(
        [
            "^nccl_(nccl|close|typed_operations):",
            "graph|captur",
            "the manual's",
            "killed during a save",
            # These need a call to return before the peer has made its own.
            "neither the host nor|the rank that slept|delayed steps wait long|the device is idle",
            "before the last gradient, beside",
        ]
    )
)
# Cases that compare the kernels with a reference.
COVERS_KERNELS = re.compile(
    "^cuda_|the host's bits|the threads' bits|serial reference|flat vectors' bits|weights' hash"
    "|rounds bfloat16|16-bit weights|a seal covers|block top-k|the rebuild applies"
)
SANITIZER_TOOLS = {
    "memcheck": ["--report-api-errors=no"],  # Tests provoke them.
    "racecheck": [],
    "synccheck": [],
    "initcheck": ["--check-api-memory-access=no"],  # Copies include padding.
}


def sharing_of(job: Job, case: Case) -> Sharing:
    if len(job.node.devices) > 1 or case.program.name.startswith("cuda_"):
        return Sharing.NONE
    if RANKS_ARE_PROCESSES.search(case.label()):
        return Sharing.PROCESSES
    return Sharing.NONE if NEEDS_NCCL.search(case.label()) else Sharing.THREADS


def cases_of(job: Job, pattern: str) -> list[Case]:
    found = sorted(job.node.programs.glob(f"tests/{pattern}"))
    programs = [path for path in found if path.is_file() and os.access(path, os.X_OK)]
    if not programs:
        job.report.case(SKIPPED, f"tests/{pattern}; not built")
    cases = (case for program in programs for case in list_cases(job, program))
    return [replace(case, sharing=sharing_of(job, case)) for case in cases]


def defaults(job: Job, sample: int) -> dict[str, str]:
    return {
        "SCAPE_TEST_SAMPLE": str(1000 if job.tiny else sample),
        "SCAPE_TEST_MEMORY": "pinned",
        "SCAPE_TEST_NCCL_DEADLINE_MS": "10000",
        "CUDA_DEVICE_MAX_CONNECTIONS": "32",  # so that the streams of several ranks stay apart
    }


def nccl_workers(job: Job, cores_each: int) -> int:
    """Jobs on several devices each can block each other."""
    return max(1, job.workers // cores_each) if len(job.node.devices) == 1 else 1


def kernels(job: Job) -> None:
    CaseRunner(job, defaults(job, 2)).run(cases_of(job, "cuda/cuda_*"), job.workers)


def steps(job: Job) -> None:
    cases = cases_of(job, "nccl/nccl_sparse*")
    CaseRunner(job, defaults(job, 8)).run(cases, nccl_workers(job, 1))


def communicator(job: Job) -> None:
    cases = [
        case
        for name in ("close", "typed_operations", "nccl")
        for case in cases_of(job, f"nccl/nccl_{name}")
        if not RANKS_ARE_PROCESSES.search(case.label())
    ]
    CaseRunner(job, defaults(job, 8), silence=90, batch_size=6).run(cases, nccl_workers(job, 1))


def processes(job: Job) -> None:
    cases = [
        case
        for name in ("processes", "sites", "nccl")
        for case in cases_of(job, f"nccl/nccl_{name}")
        if RANKS_ARE_PROCESSES.search(case.label())
    ]
    CaseRunner(job, defaults(job, 1000), silence=240, batch_size=1).run(cases, nccl_workers(job, 2))


def sanitizer(job: Job) -> None:
    toolkit = Path(os.environ.get("CUDA_HOME", "/usr/local/cuda"), "bin")
    program = shutil.which("compute-sanitizer") or shutil.which("compute-sanitizer", path=toolkit)
    if program is None or job.node.emulator:
        for tool in SANITIZER_TOOLS:
            job.report.case(SKIPPED, f"{tool}; needs compute-sanitizer and a real GPU")
        return
    found = cases_of(job, "nccl/nccl_sparse*") + cases_of(job, "cuda/cuda_*")
    cases = [case for case in found if COVERS_KERNELS.search(case.label())]
    cases.sort(key=lambda case: "have the host's bits" not in case.name)  # the whole step first
    command = program, f"--error-exitcode={SANITIZER_EXIT_CODE}", "--print-limit=5"
    checked = [
        replace(case, sanitizer=(*command, *options, "--tool", tool))
        for batch in batches(cases, CaseRunner.batch_size)  # The tools take turns.
        for tool, options in SANITIZER_TOOLS.items()
        for case in batch
    ]
    variables = {**defaults(job, 1000), "CUDA_MODULE_LOADING": "LAZY"}  # It patches what is loaded.
    CaseRunner(job, variables, silence=120).run(checked, nccl_workers(job, 1))
