# SPDX-License-Identifier: Apache-2.0
"""Runs a workload with every peer, each time in fresh processes, on every link."""

from __future__ import annotations

import argparse
import os
import pickle
import tempfile
import warnings
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist

from . import launcher, timing
from .table import ALONE, Result, print_round_trips, print_table
from .workload import Peer, Workload

IMPORTS = ("torch", "torch._dynamo", "scape")  # torch's optimizers import _dynamo


def take_gpu(rank: int, ranks: int) -> torch.device:
    """NCCL lets ranks share a GPU if it takes them for different machines, and uses sockets."""
    gpus = torch.cuda.device_count()
    if gpus < ranks:
        os.environ.update(NCCL_HOSTID=f"rank{rank}", NCCL_SOCKET_IFNAME="lo")
    return torch.device("cuda", rank % gpus)


def run_rank(workload: Workload, peer: Peer, folder: Path, rank: int) -> None:
    """Takes a GPU or a core, connects to the other ranks, and measures."""
    gpu = workload.args.device == "cuda"
    device = take_gpu(rank, workload.args.ranks) if gpu else torch.device("cpu")
    if gpu:
        torch.cuda.set_device(device)
    elif workload.pins_ranks:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, [cores[rank % len(cores)]])
    dist.init_process_group(
        "nccl" if gpu else "gloo",
        f"file://{folder}/store",
        timeout=timedelta(minutes=5),
        world_size=workload.args.ranks,
        rank=rank,
    )
    torch.set_num_threads(1)
    torch.manual_seed(rank)
    warnings.filterwarnings("ignore", "scape: the delay begins")  # only the time counts
    result = timing.measure(workload, peer, device)
    if rank == 0:
        (folder / "result").write_bytes(pickle.dumps(result))
    dist.barrier()
    dist.destroy_process_group()


def measure(workload: Workload, peer: Peer, link: str) -> Result:
    with tempfile.TemporaryDirectory() as name:
        function = partial(run_rank, workload, peer, Path(name))
        launcher.launch(link, workload.args.ranks, function, [*IMPORTS, *workload.imports])
        result: Result = pickle.loads(Path(name, "result").read_bytes())
    return result


def compare(workload: Workload, link: str) -> dict[str, Result]:
    """Each peer's median round."""
    args = workload.args
    peers = args.peers or [Peer(name) for name in workload.default_peers()]
    with launcher.hosts(link, args.ranks):
        # In turns, because a shared machine's speed drifts.
        rounds = [[measure(workload, peer, link) for peer in peers] for _ in range(args.rounds)]
    return {
        peer.name: sorted(results, key=lambda r: r.step_ms)[args.rounds // 2]
        for peer, results in zip(peers, zip(*rounds))
    }


def check_device(args: argparse.Namespace) -> None:
    if args.device == "cuda" and args.links != [launcher.LOOPBACK]:
        raise ValueError("--links is for CPUs; NCCL chooses its own transport")
    if args.device == "cuda" and torch.cuda.device_count() == 0:
        raise ValueError("--device cuda needs a GPU; torch sees none")


def parse(parser: argparse.ArgumentParser, kind: type[Workload]) -> Workload:
    add, default = parser.add_argument, "(default: %(default)s)"
    add("--peers", nargs="+", type=Peer, help=f"{', '.join(kind.kinds)}; scape:OPTION=VALUE,...")
    add("--device", choices=["cpu", "cuda"], default="cpu", help=default)
    add("--steps", type=int, help=f"timed steps {default}")
    add("--warmup", type=int, help=f"untimed steps before them {default}")
    add("--rounds", type=int, default=1, help=f"the median counts {default}")
    kind.add_arguments(parser)
    args = parser.parse_args()
    try:
        if min(args.ranks, args.steps, args.rounds) < 1 or args.warmup < 0:
            raise ValueError(
                "--ranks, --steps and --rounds must be at least 1, --warmup at least 0"
            )
        for peer in args.peers or ():
            if peer.kind not in kind.kinds:
                raise ValueError(f"this workload's peers are {', '.join(kind.kinds)}: {peer.name}")
            if peer.name != peer.kind and not peer.is_scape:
                raise ValueError(f"only scape takes options: {peer.name}")
        check_device(args)
        return kind(args)
    except ValueError as error:
        parser.error(str(error))


def main(parser: argparse.ArgumentParser, kind: type[Workload]) -> None:
    workload = parse(parser, kind)
    args = workload.args
    dense = [name for name in kind.kinds if name != ALONE and not Peer(name).is_scape]
    by_link = {}
    with tempfile.TemporaryDirectory() as folder:
        workload.folder = Path(folder)
        for link in args.links:
            where = "NCCL" if args.device == "cuda" else link
            if args.device == "cuda" and torch.cuda.device_count() < args.ranks:
                where += " over sockets on shared GPUs"
            print(f"\n== {where}, {args.ranks} ranks, {workload.title()}", flush=True)
            by_link[link] = compare(workload, link)
            print_table(by_link[link], dense)
    print_round_trips(by_link)
