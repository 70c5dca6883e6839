# SPDX-License-Identifier: Apache-2.0
"""Times gradient synchronization, clipping and AdamW on CPUs: dense PyTorch against scape.

    python bench/step_time.py                                 # over loopback
    python bench/step_time.py --links loopback 10gbit 1gbit   # rates need root and iproute2
    python bench/step_time.py --size 160                      # ten times the parameters

Two ranks pinned to one core each communicate over gloo. With a rate, each runs on an emulated
host of bench/network/hosts.sh. Gradients are Gaussian noise. Producing them is not timed, and
scape's mask all-gather overlaps with that, as it does with a backward pass.

The plain dense steps call all_reduce, clip_grad_norm_ and fused AdamW. The tuned ones overlap casts
and norms with a bucketed all-reduce, and clip inside AdamW's kernel.

Needs Linux and the package in examples/pytorch.
"""

from __future__ import annotations

import argparse
import gc
import math
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import launcher
import scape
import torch
import torch.distributed as dist
from launcher import LOOPBACK, RANKS, resident_mib

MAX_NORM = 1.0
BUCKET = 1 << 21  # elements per all-reduce of the tuned dense steps
SHIFT = 61  # elements by which each step's gradient moves through the noise
DENSE_WARMUP = 2
PHASES = ("check", "mask", "reduce_scatter", "rebuild", "all_gather", "select")

# Takes one step, and returns the milliseconds of its PHASES if it has any.
Step = Callable[[], list[float]]
Method = Callable[[torch.Tensor, torch.Tensor], Step]


def plain_dense(weights: torch.Tensor, gradient: torch.Tensor, dtype: torch.dtype) -> Step:
    optimizer = torch.optim.AdamW([weights], fused=True)
    message = gradient.to(dtype)  # for float32 the gradient itself, which makes the copies no-ops

    def step() -> list[float]:
        dist.all_reduce(message.copy_(gradient))
        gradient.copy_(message)  # the division by RANKS can go into the loss for free
        torch.nn.utils.clip_grad_norm_([weights], MAX_NORM)
        optimizer.step()
        return []

    return step


def tuned_dense(weights: torch.Tensor, gradient: torch.Tensor, dtype: torch.dtype) -> Step:
    optimizer = torch.optim.AdamW([weights], fused=True)
    divisor = torch.ones(())
    optimizer.grad_scale = divisor  # as GradScaler does
    buckets = [(part, part.to(dtype)) for part in gradient.view(-1).split(BUCKET)]

    def step() -> list[float]:
        works = [dist.all_reduce(message.copy_(part), async_op=True) for part, message in buckets]
        square = 0.0
        for work, (part, message) in zip(works, buckets):
            work.wait()
            part.copy_(message)
            square += float(part.dot(part))
        divisor.fill_(max(RANKS, math.sqrt(square) / MAX_NORM))
        optimizer.step()
        return []

    return step


def sparse(weights: torch.Tensor, _: torch.Tensor, density: float, block_length: int = 1) -> Step:
    optimizer = scape.SparseAdamW(
        [weights], density=density, ramp_steps=0, max_grad_norm=MAX_NORM, block_length=block_length
    )
    weights.sum().backward()  # moves .grad into the optimizer's flat buffer, as in training

    def step() -> list[float]:
        optimizer.step()
        report = optimizer.report()
        return [report[f"{phase}_ms"] for phase in PHASES]

    return step


PLAIN: dict[str, Method] = {
    "dense fp32, plain": partial(plain_dense, dtype=torch.float32),
    "dense bf16, plain": partial(plain_dense, dtype=torch.bfloat16),
}
TUNED: dict[str, Method] = {
    "dense fp32, tuned": partial(tuned_dense, dtype=torch.float32),
    "dense bf16, tuned": partial(tuned_dense, dtype=torch.bfloat16),
}
SPARSE: dict[str, Method] = {
    "scape 10 %": partial(sparse, density=0.1),
    "scape 10 %, blocks of 16": partial(sparse, density=0.1, block_length=16),
    "scape 1 %": partial(sparse, density=0.01),
}


@dataclass
class Result:
    """Medians over the timed steps. Wall time is the slower rank's; the rest is this rank's."""

    wall_ms: float
    cpu_ms: float
    phases_ms: list[float]
    peak_mib: float  # resident during the steps, with weights and gradient


def measure(method: Method, noise: torch.Tensor, n: int, warmup: int, steps: int) -> Result:
    gc.collect()
    before = resident_mib("VmRSS")
    weights = torch.nn.Parameter(torch.zeros(n // 1024, 1024))
    weights.grad = torch.zeros_like(weights)
    step = method(weights, weights.grad)
    launcher.reset_peak_memory()
    rows = []
    for t in range(warmup + steps):
        weights.grad.view(-1).copy_(noise.narrow(0, SHIFT * t, n))
        dist.barrier()
        wall, cpu = time.perf_counter(), time.process_time()
        phases = step()
        wall, cpu = time.perf_counter() - wall, time.process_time() - cpu
        slowest = torch.tensor(wall)
        dist.all_reduce(slowest, dist.ReduceOp.MAX)
        rows.append([1e3 * float(slowest), 1e3 * cpu, *phases])
    wall, cpu, *phases = (statistics.median(column) for column in zip(*rows[warmup:]))
    return Result(wall, cpu, phases, resident_mib("VmHWM") - before)


def print_results(results: dict[str, Result]) -> None:
    plain = min(results[name].wall_ms for name in PLAIN)
    best = min(results[name].wall_ms for name in PLAIN | TUNED)
    print(f"{'':24}  wall ms   CPU ms  peak MiB  speed-up over: plain dense  best dense")
    for name, r in results.items():
        print(
            f"{name:24}{r.wall_ms:9.1f}{r.cpu_ms:9.1f}{r.peak_mib:10.0f}"
            f"{plain / r.wall_ms:28.2f}{best / r.wall_ms:12.2f}"
        )
    print(f"\n{'wall ms by phase':24}", *PHASES, sep="   ")
    for name in SPARSE:
        cells = (f"{ms:{len(phase) + 3}.1f}" for phase, ms in zip(PHASES, results[name].phases_ms))
        print(f"{name:24}", *cells, sep="", flush=True)


def run_rank(args: argparse.Namespace) -> None:
    torch.manual_seed(args.rank)
    torch.optim.AdamW([torch.zeros(1)])  # its lazy imports would count as the first method's memory
    n = args.size << 20
    noise = torch.randn(n + SHIFT * (max(args.warmup, DENSE_WARMUP) + args.steps)).mul_(1e-4)
    rounds: dict[str, list[Result]] = {name: [] for name in PLAIN | TUNED | SPARSE}
    for _ in range(args.rounds):  # in turns, because a shared machine's speed drifts
        for name, method in (PLAIN | TUNED | SPARSE).items():
            warmup = args.warmup if name in SPARSE else DENSE_WARMUP
            rounds[name].append(measure(method, noise, n, warmup, args.steps))
    middle = args.rounds // 2
    results = {name: sorted(rounds[name], key=lambda r: r.wall_ms)[middle] for name in rounds}
    if args.rank == 0:
        print_results(results)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--size", type=int, default=16, help="parameters / 2^20 (default: 16)")
    parser.add_argument("--links", nargs="+", default=[LOOPBACK], help="loopback, or rates of tc")
    parser.add_argument("--steps", type=int, default=7, help="timed steps (default: 7)")
    parser.add_argument("--rounds", type=int, default=5, help="the median counts (default: 5)")
    parser.add_argument(
        "--warmup",
        type=int,
        default=20,
        help="scape's untimed steps (default: 20); the staleness bound acts from 1.5 / density on",
    )
    launcher.add_rank_arguments(parser)
    args = parser.parse_args()
    if min(args.size, args.steps, args.rounds, args.warmup) < 1:
        parser.error("--size, --steps, --rounds and --warmup must be at least 1")
    if args.rank is not None:
        with launcher.process_group(args):
            run_rank(args)
        return
    for link in args.links:
        print(f"\n== {link}, {RANKS} ranks, {args.size << 20:,} parameters", flush=True)
        launcher.launch(link)


if __name__ == "__main__":
    main()
