# SPDX-License-Identifier: Apache-2.0
"""Measures what `overlap_backward` costs the host per tensor, and what it reserves on a GPU.

    python -m bench.hooks time --tensors 1000
    torchrun --standalone --nproc_per_node=2 -m bench.hooks memory --peer ddp

`time` runs one rank on the CPU, with tensors of 64 elements. The worker's jobs run inline, as they
do for a GPU. It prints the CPU time that the hooks add to a backward pass, as the median over steps
of two micro-batches.

`memory` needs a GPU per rank. The host enqueues whole steps while the device is held back, and it
prints the peak that torch's allocator reserves. A run has one peer, because what one leaves in the
allocator would change the next one's figure.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any
from unittest import mock

import scape
import torch
import torch.distributed as dist
from scape._step.worker import Worker

PEERS = ["ddp-defaults", "ddp", "scape", "overlap_backward"]
SPARSE: dict[str, Any] = {"density": 0.1, "ramp_steps": 0, "max_grad_norm": 1.0}


def cpu_us(work: Callable[[], object]) -> float:
    start = time.thread_time()
    work()
    return 1e6 * (time.thread_time() - start)


def step_us(weights: list[torch.Tensor], optimizer: Any) -> tuple[float, float, float]:
    """Of a pass under no_sync(), of the last pass, and of step() with zero_grad()."""
    times = []
    for context in optimizer.no_sync, nullcontext:
        loss = torch.stack([weight * weight for weight in weights]).sum()
        with context():
            times.append(cpu_us(loss.backward))
        if not optimizer.overlap_backward and context is not nullcontext:
            optimizer.zero_grad()  # or the next pass would add, which one with hooks need not
    return times[0], times[1], cpu_us(lambda: (optimizer.step(), optimizer.zero_grad()))


def host_time(tensors: int, steps: int) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    runs = []
    for options in SPARSE, {**SPARSE, "overlap_backward": True, "buckets": 8}:
        weights = [torch.nn.Parameter(torch.randn(8, 8)) for _ in range(tensors)]
        with mock.patch("scape._step.gradient_queue.worker_beside", lambda *_: Worker()):
            runs.append((weights, scape.SparseAdamW(weights, **options)))
    # In turns, because the speed of a shared machine drifts.
    samples = [[step_us(*run) for run in runs] for _ in range(steps)]
    print(f"{'us per tensor':<20}{'without':>9}{'overlap':>9}{'added':>9}")
    for i, name in enumerate(("first micro-batch", "last micro-batch", "step")):
        rows = [(plain[i], hooked[i], hooked[i] - plain[i]) for plain, hooked in samples]
        medians = (statistics.median(column) / tensors for column in zip(*rows))
        print(f"{name:<20}" + "".join(f"{median:9.1f}" for median in medians))


def memory(peer: str, layers: int, width: int, steps: int) -> None:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(layers))).cuda()
    if peer.startswith("ddp"):
        tuned = peer == "ddp"
        forward = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=tuned)
        optimizer = torch.optim.AdamW(model.parameters(), fused=tuned or None)
    else:
        forward, overlaps = model, peer == "overlap_backward"
        optimizer = scape.SparseAdamW(model.parameters(), **SPARSE, overlap_backward=overlaps)
    x = torch.full((2, width), 1.0 + dist.get_rank(), device="cuda")
    for step in range(steps):
        if step == 3:  # DDP has rebuilt its buckets, and scape's first audits have waited
            torch.cuda.synchronize()
            torch.cuda.empty_cache()
            torch.cuda.reset_peak_memory_stats()
        torch.cuda._sleep(10**9)  # cycles
        forward(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.cuda.synchronize()
    if dist.get_rank() == 0:
        print(f"{peer}: {torch.cuda.max_memory_reserved() / 2**20:.0f} MiB reserved")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("what", choices=["time", "memory"])
    parser.add_argument("--tensors", type=int, default=1000, help="for time (default: %(default)s)")
    parser.add_argument("--layers", type=int, default=64, help="for memory (default: %(default)s)")
    parser.add_argument("--width", type=int, default=256, help="of a layer (default: %(default)s)")
    parser.add_argument("--peer", choices=PEERS, default=PEERS[-1], help="for memory")
    parser.add_argument("--steps", type=int, help="(default: 40 for time, 4 for memory)")
    arguments = parser.parse_args()
    if arguments.what == "time":
        host_time(arguments.tensors, arguments.steps or 40)
    else:
        memory(arguments.peer, arguments.layers, arguments.width, max(arguments.steps or 4, 4))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
