# SPDX-License-Identifier: Apache-2.0
"""The parts of gpu-test and gpu-bench, most valuable first."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from .runner import suites
from .runner.job import Job
from .runner.pytest_cases import run_pytest
from .runner.report import SKIPPED

# These programs run first. They make their inputs on the GPU, and so can afford long vectors.
PRIMITIVES = (
    "cuda_bench_partitioned_topk_mask",
    "cuda_bench_packed_bitmask",
    "cuda_bench_sparse_collectives",
)
ELEMENTS = 2**28


@dataclass(frozen=True)
class Part:
    name: str
    description: str
    run: Callable[[Job], None]


def run_module(job: Job, name: str, *arguments: str | Path) -> None:
    words = ["-m", f"bench.gpu.{name}", "--out", job.out, *arguments, *["--tiny"] * job.tiny]
    job.run(f"bench.gpu.{name}", job.node.python([*words, *job.options]))


def module(name: str, *arguments: str) -> Callable[[Job], None]:
    return lambda job: run_module(job, name, *arguments)


def pytorch(job: Job) -> None:
    run_pytest(job, suites.nccl_workers(job, 3))


def step(job: Job) -> None:
    library = job.node.programs / "bench/cuda/libcuda_mirror_step.so"
    if not library.exists():
        return job.report.case(SKIPPED, f"{library.name}; not built")
    run_module(job, "step", "--library", library)


def primitives(job: Job) -> None:
    folder = job.node.programs / "bench/cuda"
    if not (listing := folder / "programs.txt").exists():
        return job.report.case(SKIPPED, "cuda_benchmarks; not built")
    names = dict.fromkeys([*PRIMITIVES, *listing.read_text().split()])
    for name in filter(job.selection.search, names):
        if not (folder / name).exists():
            job.report.case(SKIPPED, f"{name}; not built")
            continue
        sizes = {"SCAPE_BENCH_ELEMENTS": str(ELEMENTS)} if name in PRIMITIVES else {}
        if job.tiny:
            sizes = {"SCAPE_BENCH_ELEMENTS": "5000", "SCAPE_BENCH_CALLS": "1"}
        arguments = "--benchmark_counters_tabular=true", "--benchmark_min_time=0.02", *job.options
        job.run(name, job.node.program([folder / name, *arguments], defaults=sizes))


def ranks(job: Job) -> None:
    count = max(2, len(job.node.devices))
    words = f"-m bench.step --device cuda --ranks {count} --rounds 1 --size"
    words += " 1 --steps 1 --warmup 1 --peers scape" if job.tiny else " 64"
    job.run("bench.step", job.node.python([*words.split(), *job.options]))


PARTS = {
    "test": [
        Part("kernels", "the primitives' kernels against their references", suites.kernels),
        Part("steps", "the C++ optimizer and its collectives on several ranks", suites.steps),
        Part("resume", "the README's call trains, saves and resumes", module("resume")),
        Part(
            "sanitizer", "compute-sanitizer on the cases that cover the kernels", suites.sanitizer
        ),
        Part("pytorch", "the GPU cases of tests/pytorch", pytorch),
        Part("processes", "C++ ranks as processes over NCCL, with killed ranks", suites.processes),
        Part("communicator", "nccl_communicator's own cases", suites.communicator),
    ],
    "bench": [
        Part("step", "one rank's step by kernel, beside fused AdamW", step),
        Part("primitives", "each primitive beside CUB, Thrust and a copy", primitives),
        Part("topk", "top-k beside torch.topk", module("topk")),
        Part("call", "the README's call in a compiled Llama", module("call")),
        Part("pretrain", "a Llama's pre-training beside dense AdamW", module("pretrain")),
        Part("pretrain-wide", "the same at a width of 4096", module("pretrain", "--case=wide")),
        Part("call-muon", "SparseMuon's call beside torch's Muon", module("call", "--muon")),
        Part(
            "pretrain-muon",
            "a pre-training with both Muons",
            module("pretrain", "dense-muon", "muon", "--lr=2e-3"),
        ),
        Part("ranks", "bench.step over NCCL, on at least two ranks", ranks),
    ],
}
