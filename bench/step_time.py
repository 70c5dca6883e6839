# SPDX-License-Identifier: Apache-2.0
"""Times gradient synchronization, clipping and AdamW: dense PyTorch against scape.

    python bench/step_time.py                                 # over loopback
    python bench/step_time.py --links loopback 10gbit 1gbit   # rates need root and iproute2
    python bench/step_time.py --size 160                      # ten times the parameters
    python bench/step_time.py --device cuda --ranks 8 --size 256

On CPUs, ranks pinned to one core each communicate over gloo. With a rate, each runs on an emulated
host of bench/network/hosts.sh. Gradients are Gaussian noise. Producing them is not timed, and
scape's mask all-gather overlaps with that, as it does with a backward pass.

On GPUs, ranks communicate over NCCL. A step lasts until the whole device is idle, so it includes
the mask all-gather. CPU ms is the time to enqueue it, and peak MiB leaves out NCCL's buffers.

The plain dense steps call all_reduce, clip_grad_norm_ and fused AdamW. The tuned ones overlap casts
and norms with a bucketed all-reduce, and clip inside AdamW's kernel. DDP also overlaps the
all-reduce with the backward pass; "dense, all-reduce hidden" is its step if that hides all of it.
MB is the payload that rank 0 receives in a step.

Needs Linux and the package in examples/pytorch.
"""

from __future__ import annotations

import argparse
import gc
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
from traffic import Traffic

MAX_NORM = 1.0
BUCKET = 1 << 21  # elements per all-reduce of the tuned dense steps
GPU_BUCKET = 1 << 25  # NCCL needs longer messages to reach its bandwidth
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
        gradient.copy_(message)  # the division by the ranks can go into the loss for free
        torch.nn.utils.clip_grad_norm_([weights], MAX_NORM)
        optimizer.step()
        return []

    return step


def tuned_dense(
    weights: torch.Tensor, gradient: torch.Tensor, dtype: torch.dtype, hidden: bool = False
) -> Step:
    optimizer = torch.optim.AdamW([weights], fused=True)
    divisor = gradient.new_ones(())
    optimizer.grad_scale = divisor  # as GradScaler does
    parts = gradient.view(-1).split(GPU_BUCKET if gradient.is_cuda else BUCKET)
    buckets = [(part, part.to(dtype)) for part in parts]

    def step() -> list[float]:
        works = [
            None if hidden else dist.all_reduce(message.copy_(part), async_op=True)
            for part, message in buckets
        ]
        squares = []
        for work, (part, message) in zip(works, buckets):
            if work is not None:
                work.wait()
            part.copy_(message)
            squares.append(part.dot(part))
        norm = torch.stack(squares).sum().sqrt()
        torch.clamp(norm / MAX_NORM, min=dist.get_world_size(), out=divisor)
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
        if weights.is_cuda:  # report() would wait, and has only the times of enqueuing
            return []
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
HIDDEN: dict[str, Method] = {
    "dense, all-reduce hidden": partial(tuned_dense, dtype=torch.float32, hidden=True),
}
SPARSE: dict[str, Method] = {
    "scape 10 %": partial(sparse, density=0.1),
    "scape 10 %, blocks of 16": partial(sparse, density=0.1, block_length=16),
    "scape 1 %": partial(sparse, density=0.01),
}
METHODS = PLAIN | TUNED | HIDDEN | SPARSE


@dataclass
class Result:
    """Medians over the timed steps. Wall time is the slower rank's; the rest is this rank's."""

    wall_ms: float
    cpu_ms: float
    phases_ms: list[float]
    peak_mib: float  # resident during the steps, with weights and gradient
    received_mb: float


def memory_mib(gpu: bool, peak: bool) -> float:
    if not gpu:
        return float(resident_mib("VmHWM" if peak else "VmRSS"))
    return (
        float(torch.cuda.max_memory_allocated() if peak else torch.cuda.memory_allocated()) / 2**20
    )


def measure(method: Method, noise: torch.Tensor, n: int, warmup: int, steps: int) -> Result:
    gc.collect()
    gpu = noise.is_cuda
    synchronize = torch.cuda.synchronize if gpu else torch.cpu.synchronize
    host_time = time.perf_counter if gpu else time.process_time  # NCCL's threads spin
    before = memory_mib(gpu, peak=False)
    weights = torch.nn.Parameter(noise.new_zeros(n // 1024, 1024))
    weights.grad = torch.zeros_like(weights)
    step = method(weights, weights.grad)
    (torch.cuda.reset_peak_memory_stats if gpu else launcher.reset_peak_memory)()
    rows = []
    for t in range(warmup + steps):
        weights.grad.view(-1).copy_(noise.narrow(0, SHIFT * t, n))
        synchronize()
        dist.barrier()
        synchronize()
        wall, cpu = time.perf_counter(), host_time()
        phases = step()
        cpu = host_time() - cpu
        synchronize()
        slowest = noise.new_tensor(time.perf_counter() - wall)
        dist.all_reduce(slowest, dist.ReduceOp.MAX)
        rows.append([1e3 * float(slowest), 1e3 * cpu, *phases])
    wall, cpu, *phases = (statistics.median(column) for column in zip(*rows[warmup:]))
    peak = memory_mib(gpu, peak=True) - before
    weights.grad.view(-1).copy_(noise.narrow(0, SHIFT * (warmup + steps), n))
    with Traffic() as traffic:  # in a step of its own, because counting takes time
        step()
    dist.barrier()
    return Result(wall, cpu, phases, peak, traffic.received / 1e6)


def print_results(results: dict[str, Result]) -> None:
    plain = min(results[name].wall_ms for name in PLAIN)
    best = min(results[name].wall_ms for name in PLAIN | TUNED)
    print(f"{'':24}  wall ms   CPU ms  peak MiB  speed-up over: plain dense  best dense        MB")
    for name, r in results.items():
        print(
            f"{name:24}{r.wall_ms:9.2f}{r.cpu_ms:9.2f}{r.peak_mib:10.0f}"
            f"{plain / r.wall_ms:28.2f}{best / r.wall_ms:12.2f}{r.received_mb:10.1f}"
        )
    if not any(result.phases_ms for result in results.values()):
        return
    print(f"\n{'wall ms by phase':24}", *PHASES, sep="   ")
    for name in SPARSE:
        cells = (f"{ms:{len(phase) + 3}.1f}" for phase, ms in zip(PHASES, results[name].phases_ms))
        print(f"{name:24}", *cells, sep="", flush=True)


def run_rank(args: argparse.Namespace) -> None:
    torch.manual_seed(args.rank)
    torch.optim.AdamW([torch.zeros(1)])  # its lazy imports would count as the first method's memory
    n = args.size << 20
    length = n + SHIFT * (max(args.warmup, DENSE_WARMUP) + args.steps)
    noise = torch.randn(length, device=args.device).mul_(1e-4)
    rounds: dict[str, list[Result]] = {name: [] for name in METHODS}
    for _ in range(args.rounds):  # in turns, because a shared machine's speed drifts
        for name, method in METHODS.items():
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
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu", help="(default: cpu)")
    parser.add_argument("--ranks", type=int, default=RANKS, help="each has its own core or GPU")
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
    if min(args.size, args.ranks, args.steps, args.rounds, args.warmup) < 1:
        parser.error("--size, --ranks, --steps, --rounds and --warmup must be at least 1")
    gpu = args.device == "cuda"
    if gpu and args.links != [LOOPBACK]:
        parser.error("--links is for CPUs; NCCL chooses its own transport")
    if gpu and torch.cuda.device_count() < args.ranks:
        parser.error(
            f"{args.ranks} ranks need as many GPUs; torch sees {torch.cuda.device_count()}"
        )
    if args.rank is not None:
        with launcher.process_group(args, args.ranks, gpu):
            run_rank(args)
        return
    for link in args.links:
        where = "NCCL" if gpu else link
        print(f"\n== {where}, {args.ranks} ranks, {args.size << 20:,} parameters", flush=True)
        launcher.launch(link, count=args.ranks)


if __name__ == "__main__":
    main()
