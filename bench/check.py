# SPDX-License-Identifier: Apache-2.0
"""Compares the step times that scape.check predicts with those of a training, on emulated hosts.

    sudo env/bin/python -m bench.check
    sudo env/bin/python -m bench.check --links 100mbit:20ms:0% --ranks 3 --methods plain ddp

The training is the workload layers of bench.step, in processes of its own. Its time is the mean of
consecutive steps. Exits with status 1 if a prediction is off by more than a quarter.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from scape._check import command, prediction

from .step import launcher
from .step.layers import LAYER, Layers
from .step.workload import Peer

LINKS = (  # rate, round trip, loss
    *("10mbit:10ms:0%", "200mbit:40ms:0%", "1gbit:150ms:0%"),
    *("20mbit:80ms:0.5%", "50mbit:50ms:1%"),
)
OPTIONS = {  # in the order of the check's columns
    "plain": "",
    "overlap": "overlap_backward=True",
    "delay": "delay=1",
}
IMPORTS = "torch", "torch._dynamo", "torch.distributed.optim", "scape"
TOLERANCE = 0.25


def set_environment(args: argparse.Namespace, rank: int) -> None:
    master = {"MASTER_ADDR": "10.88.0.1", "MASTER_PORT": "29500"}  # as in hosts.sh
    os.environ.update(master, RANK=str(rank), WORLD_SIZE=str(args.ranks))


def check(args: argparse.Namespace, result: Path, rank: int) -> None:
    set_environment(args, rank)
    model = f"--parameters {args.size * LAYER} --step-time {args.step_time}"
    with open(os.devnull if rank else result, "w") as output, redirect_stdout(output):
        command.main(f"{model} --density {args.density} --backend gloo".split())


def train(args: argparse.Namespace, method: str, result: Path, rank: int) -> None:
    set_environment(args, rank)
    dist.init_process_group("gloo")
    damped = f"scape:density={args.density},damping={prediction.DAMPING}"
    peer = Peer("ddp-bf16" if method == "ddp" else f"{damped},{OPTIONS[method]}")
    workload, ends = Layers(args), []
    run = workload.start(peer, torch.device("cpu"))
    for _ in range(workload.warmup(peer) + args.steps):
        run.step()
        ends.append(time.perf_counter())
    if peer.is_scape and run.optimizer:
        run.optimizer.deliver()
    if rank == 0:
        times = [end - start for start, end in zip(ends, ends[1:])][-args.steps :]
        print(f"steps with {method}:", *(f"{each:.2f}" for each in times), flush=True)
        result.write_text(str(sum(times) / args.steps))
    dist.barrier()
    dist.destroy_process_group()


def predictions(report: str, density: float) -> dict[str, float]:
    rows = {line.split()[0]: line.split() for line in report.splitlines() if line.startswith("  ")}
    sparse = zip(OPTIONS, map(float, rows[f"{density:g}"][2:]))
    return dict(sparse, ddp=float(rows["DDP"][-1]))


def parse() -> argparse.Namespace:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    add, default = parser.add_argument, "(default: %(default)s)"
    add("--links", nargs="+", default=LINKS, help=f"as for hosts.sh {default}")
    add("--methods", nargs="+", choices=[*OPTIONS, "ddp"], default=["overlap", "delay"])
    add("--ranks", type=int, default=2, help=default)
    add("--size", type=int, default=8, help=f"parameters / 2^20 {default}")
    add("--step-time", type=float, default=0.15, help=f"seconds of sleep {default}")
    add("--density", type=float, default=0.1, help=default)
    add("--steps", type=int, default=12, help=f"timed steps {default}")
    add("--warmup", type=int, default=9, help=f"untimed steps before them {default}")
    args = parser.parse_args()
    if min(args.size, args.steps, args.warmup) < 1 or launcher.LOOPBACK in args.links:
        parser.error("--size, --steps and --warmup must be at least 1, and a link needs a rate")
    args.device, args.layer_ms = "cpu", 1e3 * args.step_time / args.size
    return args


def main() -> None:
    args, rows, errors = parse(), [], []
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # it warns that the hosts have no names
    for link in args.links:
        with launcher.hosts(link, args.ranks), tempfile.TemporaryDirectory() as folder:
            result = Path(folder, "result")
            launcher.launch(link, args.ranks, partial(check, args, result), IMPORTS)
            print(f"== {link}\n{result.read_text()}", flush=True)
            predicted = predictions(result.read_text(), args.density)
            for method in args.methods:
                launcher.launch(link, args.ranks, partial(train, args, method, result), IMPORTS)
                measured = float(result.read_text())
                errors.append(predicted[method] / measured - 1)
                times = f"{predicted[method]:12.3f}{measured:12.3f}"
                rows.append(f"{link:22}{method:8}{times}{errors[-1]:+8.0%}")
    print(f"{'link':22}{'method':8} predicted s  measured s   error", *rows, sep="\n")
    if max(map(abs, errors)) > TOLERANCE:
        sys.exit("a prediction is off by more than a quarter")


if __name__ == "__main__":
    main()
