# SPDX-License-Identifier: Apache-2.0
"""Times steps and logs the loss without losing the delay, and shows what the delay hides:

torchrun --nproc_per_node=2 time_steps.py

Each line has rank 0's mean milliseconds per step: in the forward and backward pass, in step(), and
after it. The network is hidden if the last two are short compared with the time in flight, which
the last line gives. Compare --delay 0, and on GPUs --synchronize-device.

The optimizer has the recommended recipe without its sparsity warm-up, whose steps are not delayed.
GPUs send over NCCL, where a synchronization of the device waits for the network.
"""

from __future__ import annotations

import argparse
import os
import time
from pathlib import Path

import scape
import torch
import torch.distributed as dist
from train import GPT, Text, loss_of


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--delay", type=int, choices=[0, 1], default=1)
    add("--synchronize-device", action="store_true", help="after each step, which loses the delay")
    add("--steps", type=int, default=100)
    add("--log-every", type=int, default=20, metavar="STEPS")
    add("--batch", type=int, default=16, help="sequences per rank")
    add("--layers", type=int, default=4)
    add("--width", type=int, default=128)
    args = parser.parse_args()
    if min(args.steps, args.log_every, args.batch, args.layers, args.width) < 1 or args.width % 4:
        parser.error("all sizes must be positive, and --width a multiple of 4")
    return args


def clock(device: torch.device) -> float:
    """Returns milliseconds, once the model's stream is idle. torch.cuda.synchronize() would also
    wait for the delayed step, which runs on another stream."""
    if device.type == "cuda":
        torch.cuda.current_stream().synchronize()
    return 1000 * time.perf_counter()


def run(args: argparse.Namespace, device: torch.device) -> None:
    context, rank = 64, dist.get_rank()
    model = GPT(context, args.layers, args.width, heads=4).to(device)
    text = Text(Path(torch.nn.__file__).parent, context, rank, device)
    optimizer = scape.SparseAdamW(
        model.parameters(),
        recipe="recommended",
        ramp_steps=0,
        delay=args.delay,
        transport="nccl" if device.type == "cuda" else None,
        max_grad_norm=1.0,
        model=model,
    )

    for first in range(0, args.steps, args.log_every):
        count = min(args.log_every, args.steps - first)
        total_loss = torch.zeros((), device=device)
        compute, in_step, start = 0.0, 0.0, clock(device)
        for _ in range(count):
            before = clock(device)
            loss = loss_of(model, text.batch(args.batch, text.train))
            loss.backward()
            total_loss += loss.detach()
            computed = clock(device)
            optimizer.step()  # waits for what is left of the step before
            optimizer.zero_grad()
            stepped = clock(device)
            compute += computed - before
            in_step += stepped - computed
            if args.synchronize_device and device.type == "cuda":
                torch.cuda.synchronize()
        # This does not wait for the delayed step, but it crosses the link, so it should be rare.
        dist.all_reduce(total_loss)
        mean_loss = total_loss.item() / (count * dist.get_world_size())
        after = clock(device) - start - compute - in_step
        if rank == 0:
            print(
                f"step {first + count:5}  loss {mean_loss:.4f}  compute {compute / count:7.1f} ms  "
                f"in step() {in_step / count:7.1f} ms  after it {after / count:7.1f} ms"
            )

    optimizer.deliver()
    if rank == 0 and args.delay:
        print(f"The last step was in flight for at most {clock(device) - stepped:.1f} ms.")


def main() -> None:
    args, device = parse(), torch.device("cpu")
    if torch.cuda.device_count() >= int(os.environ.get("LOCAL_WORLD_SIZE", "1")):
        device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")))
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    run(args, device)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
