# SPDX-License-Identifier: Apache-2.0
"""One rank's measurements, whose table rank 0 prints."""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable
from datetime import timedelta

import torch
import torch.distributed as dist
from scape._check.transfers import all_to_all, connections_of
from scape._comm.communicator import Communicator
from scape._comm.host import sockets
from scape._comm.host.priming import prime

from ..step import launcher
from ..step.table import print_rows
from . import iperf

WARMUP = 2  # exchanges
TITLES = "ms", "MB/s", "of iperf3", "MB/s net", "of iperf3 net"


def latest(comm: Communicator) -> float:
    """Collective. Returns the time at which the last rank called it. The ranks share a clock."""
    return float(max(comm.gather_sizes(time.monotonic_ns()))) / 1e9


def back_to_back(comm: Communicator, exchange: Callable[[], object], repeats: int) -> float:
    ends = []
    for _ in range(WARMUP + repeats):
        exchange()
        ends.append(time.monotonic_ns())
    start, end = (max(comm.gather_sizes(ends[i])) for i in (WARMUP - 1, -1))
    return float(end - start) / 1e9 / repeats


def after_pauses(
    comm: Communicator, exchange: Callable[[], object], repeats: int, pause: float
) -> float:
    times, end = [], latest(comm)
    for _ in range(repeats):
        start = end + pause
        time.sleep(max(start - time.monotonic(), 0))
        exchange()
        end = latest(comm)
        times.append(end - start)
    return statistics.median(times)


def congestion_control() -> str:
    """Returns that of the gloo socket that has sent the most."""
    states = [each.state for each in sockets.connections("gloo").values()]
    return str(max(states, key=lambda state: state.written).congestion)


def run_rank(args: argparse.Namespace, link: str, folder: str, rank: int) -> None:
    dist.init_process_group("gloo", f"file://{folder}/store", timedelta(minutes=5), 2, rank)
    size, comm = round(1e6 * args.megabytes), Communicator(None, torch.device("cpu"))
    comm.connect(pairwise=True)
    latency = back_to_back(comm, all_to_all(comm, 0), args.repeats)
    prime(None, comm.carrier, size)
    exchange = all_to_all(comm, size)
    seconds = {"exchange, back to back": back_to_back(comm, exchange, args.repeats)}
    pause = max(args.pause, 2 * latency)  # the ranks first agree on when to start
    seconds[f"exchange, after {pause:.2g} s"] = after_pauses(comm, exchange, args.repeats, pause)

    control = congestion_control()
    address = "127.0.0.1" if link == launcher.LOOPBACK else "10.88.0.1"  # as in hosts.sh
    options = [f"--congestion={control}", f"--omit={args.omit}", f"--time={args.seconds}"]
    both, one = (
        {n: iperf.rate(comm, address, [*options, *way, f"--parallel={n}"]) for n in args.streams}
        for way in (["--bidir"], [])
    )
    rows, best = {}, max(both.values())
    for name, each in seconds.items():
        cells = [f"{1e3 * each:.1f}"]
        for duration in (each, each - latency) if each > latency else (each,):
            cells += [f"{size / duration / 1e6:.1f}", f"{size / duration / best:.2f}"]
        rows[name] = dict(zip(TITLES, cells))
    for way, rates in ("both directions", both), ("one direction", one):
        rows |= {f"iperf3 -P {n}, {way}": {"MB/s": f"{r / 1e6:.1f}"} for n, r in rates.items()}
    if rank == 0:
        print(f"{control}, one-way latency {1e3 * latency:.1f} ms, ", end="")
        print(f"connections per peer: {connections_of(comm)}")
        print_rows("transfer", rows, TITLES)
    dist.barrier()
    dist.destroy_process_group()
