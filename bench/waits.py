# SPDX-License-Identifier: Apache-2.0
"""Compares what scape reports with a clock around step(), while the link and a peer misbehave.

Two emulated hosts train layers that sleep in place of computing. The link slows down and recovers,
it is cut once, and rank 1 sleeps in each step. Rank 0 prints its medians for each condition,
and writes a TensorBoard file and a trace. It needs root and iproute2.
"""

from __future__ import annotations

import argparse
import logging
import os
import statistics
import subprocess
import tempfile
import threading
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

import scape
import torch
import torch.distributed as dist
from torch.utils.tensorboard import SummaryWriter

from .convergence.files import ROOT
from .step import launcher
from .step.layers import Model

FIGURES = "clock_ms", "wait_ms", "transfer_ms", "link_mbit_per_s", "late_rank", "late_ms", "density"


class Condition(NamedTuple):
    name: str
    rate: str
    sleep_seconds: float = 0
    cut_seconds: float = 0


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m bench.waits", description=__doc__)
    add, default = parser.add_argument, "[%(default)s]"
    add("--recipe", default="recommended", help=default)
    add("--delay", type=int, default=1, choices=(0, 1), help=default)
    add("--size", type=int, default=8, help=f"layers of 2^20 parameters {default}")
    add("--compute-ms", type=float, default=350, help=f"of a step {default}")
    add("--rates", nargs=2, default=["200mbit", "5mbit"], help=f"a fast and a slow one {default}")
    add("--round-trip", default="60ms", help=default)
    add("--steps", type=int, default=10, help=f"of each condition {default}")
    add("--cut", type=float, default=15, help=f"seconds {default}")
    add("--out", type=Path, default=ROOT / "build/waits", help="[build/waits]")
    return parser.parse_args()


def on_switch(command: str) -> None:
    switch = f"{os.environ['SCAPE_HOSTS']}-switch"
    subprocess.run(["ip", "netns", "exec", switch, *command.split()], check=True)


def set_link(condition: Condition) -> None:
    for plug in "plug0", "plug1":
        on_switch(f"tc qdisc replace dev {plug} root tbf rate {condition.rate} burst 16k limit 64m")
    if condition.cut_seconds:
        on_switch("ip link set plug1 down")
        threading.Timer(condition.cut_seconds, on_switch, ["ip link set plug1 up"]).start()


def take_step(model: Model, optimizer: scape.SparseAdamW, sleep_seconds: float) -> dict[str, float]:
    with torch.profiler.record_function("model"):
        time.sleep(sleep_seconds)
        model(torch.ones(1, requires_grad=True)).sum().backward()
    start = time.perf_counter()
    optimizer.step()
    clock_ms = 1e3 * (time.perf_counter() - start)
    optimizer.zero_grad()
    return {**optimizer.report(), "clock_ms": clock_ms}


def run_rank(args: argparse.Namespace, folder: str, rank: int) -> None:
    logging.basicConfig(format="%(asctime)s %(message)s")
    dist.init_process_group("gloo", f"file://{folder}/store", world_size=2, rank=rank)
    model = Model(args.size, args.compute_ms / args.size, torch.device("cpu"))
    options = {"recipe": args.recipe, "delay": args.delay, "ramp_steps": 0, "max_grad_norm": 1.0}
    optimizer = scape.SparseAdamW(model.parameters(), model=model, **options)
    fast, slow = args.rates
    conditions = [
        Condition(fast, fast),
        Condition(slow, slow),
        Condition(f"{fast} again", fast),
        Condition(f"cut for {args.cut:g} s", fast, cut_seconds=args.cut),
        Condition("rank 1 sleeps 800 ms", fast, sleep_seconds=0.8),
    ]
    writer = SummaryWriter(args.out / f"rank{rank}")
    everywhere = torch.profiler._ExperimentalConfig(profile_all_threads=True)
    lines = [f"| condition | {' | '.join(FIGURES)} |", "|---" * (1 + len(FIGURES)) + "|"]
    with torch.profiler.profile(experimental_config=everywhere) as profile:
        for condition in conditions:
            if rank == 0:
                set_link(condition)
            rows = [
                take_step(model, optimizer, rank * condition.sleep_seconds)
                for _ in range(args.steps)
            ]
            for row in rows:
                for name in FIGURES:
                    writer.add_scalar(f"scape/{name}", row[name], int(row["step"]) + 1)
            # A cut holds up one step. Otherwise the later half of the steps counts.
            longest = max(rows, key=lambda row: row["clock_ms"])
            rows = [longest] if condition.cut_seconds else rows[args.steps // 2 :]
            medians = (statistics.median(row[name] for row in rows) for name in FIGURES)
            lines.append(f"| {condition.name} | {' | '.join(f'{x:.5g}' for x in medians)} |")
        optimizer.deliver()
    writer.close()
    if rank == 0:
        profile.export_chrome_trace(str(args.out / "trace.json"))
        print(*lines, f"{args.out} has the TensorBoard files and trace.json.", sep="\n")
    dist.destroy_process_group()


def main() -> None:
    args = parse_arguments()
    os.environ["SCAPE_HOSTS"] = f"waits{os.getpid()}"
    link = f"{args.rates[0]}:{args.round_trip}"
    with launcher.hosts(link, 2), tempfile.TemporaryDirectory() as folder:
        launcher.launch(link, 2, partial(run_rank, args, folder), ["torch._dynamo"])


if __name__ == "__main__":
    main()
