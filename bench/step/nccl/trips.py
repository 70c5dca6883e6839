# SPDX-License-Identifier: Apache-2.0
"""One PyTorch rank of trips.sh, with the arguments and the output of nccl_trips."""

from __future__ import annotations

import statistics
import sys
import time

import scape
import torch
import torch.distributed as dist

FIRST_UNAUDITED_STEP = 9  # early steps compare the replicas, which takes further exchanges


def waited_ms(buckets: int, delay: int, compute_ms: int) -> float:
    """The compute is a sleep before the whole gradient, so no backward pass hides a bucket."""
    weight = torch.nn.Parameter(torch.ones(64, 64, device="cuda"))
    gradient = torch.randn(64, 64).cuda()
    optimizer = scape.SparseAdamW(
        [weight],
        ramp_steps=0,
        max_grad_norm=1.0,
        overlap_backward=buckets > 0,
        buckets=buckets or None,
        delay=delay,
    )

    def step(sleep_ms: int) -> float:
        start = time.perf_counter()
        time.sleep(sleep_ms / 1000)
        weight.backward(gradient)
        optimizer.step()
        optimizer.zero_grad()
        torch.cuda.current_stream().synchronize()
        return 1000 * (time.perf_counter() - start) - sleep_ms

    for _ in range(FIRST_UNAUDITED_STEP - 1):
        step(0)
    step(compute_ms)
    # Of pairs, since ranks may alternate between short and long steps.
    times = [(step(compute_ms) + step(compute_ms)) / 2 for _ in range(3)]
    optimizer.deliver()
    torch.cuda.synchronize()
    return statistics.median(times)


def main() -> None:
    if len(sys.argv) != 5:
        sys.exit("start it with bench/step/nccl/trips.sh")
    rank, ranks, round_trip = map(int, sys.argv[2:])
    torch.manual_seed(rank)
    torch.cuda.set_device(rank)
    dist.init_process_group("nccl", f"file://{sys.argv[1]}", world_size=ranks, rank=rank)
    for delay in 0, 1:
        for buckets in 0, 1, 8:
            # Enough to hide the mask, or with a delay the whole step.
            ms = waited_ms(buckets, delay, (1 + 4 * delay) * round_trip)
            if rank == 0:
                print(buckets, delay, f"{ms:.1f}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
