# SPDX-License-Identifier: Apache-2.0
"""Compares the optimizer's resident memory on CPUs with what its size functions say.

    python -m bench.step.footprint [--size 128] [--ranks 2]

The model has layers of 2^20 bfloat16 weights, and trains with overlap, delay, damping and a
bfloat16 residual. Fails if the steps' or the flush's peak is more than a tenth off.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from functools import partial

import scape
import torch
import torch.distributed as dist

from . import memory
from .launcher import LOOPBACK, launch

WIDTH, STEPS, TOLERANCE = 1024, 3, 0.1
CPU = torch.device("cpu")


def measure(layers: int) -> tuple[float, float, float]:
    """Returns bytes per parameter beside the weights: computed, in the steps, and in the flush."""
    model = torch.nn.ParameterList(
        torch.full((WIDTH, WIDTH), 0.01, dtype=torch.bfloat16) for _ in range(layers)
    )
    parameters, before = layers * WIDTH**2, memory.used_mib(CPU)

    def take_peak() -> float:
        peak = memory.peak_mib(CPU)
        memory.reset_peak(CPU)
        return (peak - before) * memory.MIB / parameters

    memory.reset_peak(CPU)
    optimizer = scape.SparseAdamW(
        model.parameters(),
        model=model,
        max_grad_norm=1.0,
        overlap_backward=True,
        residual_dtype="bfloat16",
        delay=1,
        damping=8,
    )
    for _ in range(STEPS):
        x = torch.randn(WIDTH, WIDTH, dtype=torch.bfloat16)
        torch.stack([(weight * x).sum() for weight in model]).sum().backward()
        optimizer.step()
    optimizer.deliver()
    computed, steps = sum(optimizer.memory().values()) / parameters, take_peak()
    optimizer.flush()
    return computed, steps, take_peak()


def run(args: argparse.Namespace, store: str, rank: int) -> None:
    dist.init_process_group("gloo", store, world_size=args.ranks, rank=rank)
    torch.manual_seed(rank)
    measure(1)  # torch imports much of itself at the first step
    computed, steps, flush = measure(args.size)
    print(
        f"rank {rank}, bytes per parameter: {computed:.2f} computed, "
        f"peaks of {steps:.2f} in the steps and {flush:.2f} in the flush",
        flush=True,
    )
    dist.barrier()
    dist.destroy_process_group()
    if any(abs(peak / computed - 1) > TOLERANCE for peak in (steps, flush)):
        sys.exit("a peak differs from the computed size by more than a tenth")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--size", type=int, default=128)
    parser.add_argument("--ranks", type=int, default=2)
    args = parser.parse_args()
    if min(args.size, args.ranks) < 1:
        parser.error("--size and --ranks must be 1 or more")
    os.environ["MALLOC_MMAP_THRESHOLD_"] = str(memory.MIB)  # glibc then returns freed gradients
    with tempfile.TemporaryDirectory() as folder:
        launch(LOOPBACK, args.ranks, partial(run, args, f"file://{folder}/store"), ["scape"])


if __name__ == "__main__":
    main()
