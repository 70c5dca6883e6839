# SPDX-License-Identifier: Apache-2.0
"""Runs a benchmark script as gloo ranks, over loopback or on emulated hosts, or as NCCL ranks."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

HOSTS = Path(__file__).resolve().parent / "network" / "hosts.sh"
LOOPBACK = "loopback"
RANKS = 2

sys.path.append(str(HOSTS.parents[2] / "examples" / "pytorch"))  # for traffic.py


def add_rank_arguments(parser: argparse.ArgumentParser) -> None:
    """Adds the options that `launch` passes to the ranks. `rank` is None in the parent."""
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--store", help=argparse.SUPPRESS)


@contextmanager
def hosts(link: str, count: int) -> Iterator[list[list[str]]]:
    """Yields the command prefix that runs a program on each rank's host."""
    if link == LOOPBACK:
        yield [[]] * count
        return
    try:
        if subprocess.call(["sh", HOSTS, "up", str(count), link]) != 0:
            sys.exit(f"cannot emulate '{link}': this needs root, iproute2 and a rate such as 1gbit")
        yield [["ip", "netns", "exec", f"scape-{rank}"] for rank in range(count)]
    finally:
        subprocess.call(["sh", HOSTS, "down"])


def launch(link: str, *options: str, count: int = RANKS) -> None:
    """Runs the calling script once per rank, with its own arguments followed by `options`."""
    interface = "lo" if link == LOOPBACK else "wire"
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": interface, "OMP_NUM_THREADS": "1"}
    environment.setdefault("THP_MEM_ALLOC_ENABLE", "1")  # torch uses huge pages, for all methods
    with hosts(link, count) as prefixes, tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, *sys.argv, *options, f"--store=file://{folder}/store"]
        ranks = [
            subprocess.Popen([*prefix, *command, f"--rank={rank}"], env=environment)
            for rank, prefix in enumerate(prefixes)
        ]
        try:
            while (codes := [rank.poll() for rank in ranks]) != [0] * count:
                if any(codes):
                    sys.exit(f"a rank failed; exit codes: {codes}")
                time.sleep(0.5)
        finally:
            for rank in ranks:
                rank.kill()
                rank.wait()


@contextmanager
def process_group(
    args: argparse.Namespace, count: int = RANKS, gpu: bool = False
) -> Iterator[None]:
    """In a rank that `launch` started: gives it a GPU or a core, and connects it to the others."""
    if gpu:
        torch.cuda.set_device(args.rank)
    else:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, [cores[args.rank % len(cores)]])
    backend = "nccl" if gpu else "gloo"
    dist.init_process_group(
        backend, args.store, timeout=timedelta(minutes=5), world_size=count, rank=args.rank
    )
    torch.set_num_threads(1)
    yield
    dist.barrier()
    dist.destroy_process_group()


def resident_mib(field: str) -> float:
    """This process's resident memory: "VmRSS" now, or "VmHWM" at its peak."""
    return int(Path("/proc/self/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def reset_peak_memory() -> None:
    Path("/proc/self/clear_refs").write_text("5")
