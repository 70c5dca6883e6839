# SPDX-License-Identifier: Apache-2.0
"""What the launcher's arguments say about the job."""

import argparse
import os
import sys
from collections.abc import Mapping
from typing import NamedTuple

from torch.distributed import run as torchrun

DEFAULT_PORT = 29500
# The nodes wait this long for each other: as torchrun's do, or long enough to replace a machine.
WAIT_SECONDS, REPLACEMENT_SECONDS = 600.0, 3600.0
SAVE_SECONDS = 600  # After SIGTERM, the workers have this long to save.
SILENT_SECONDS = 20.0  # A job with restarts takes a node for lost after so long a silence.


class Job(NamedTuple):
    """The job as this node sees it. All times are in seconds."""

    master: tuple[str, int]
    nodes: int
    node: int
    max_restarts: int
    wait_time: float
    save_time: float

    @property
    def silent_time(self) -> float:
        """Without restarts, the workers' own timeouts decide how long an outage may last."""
        return SILENT_SECONDS if self.max_restarts else WAIT_SECONDS

    @property
    def place(self) -> str:
        host, port = self.master
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def job_of(args: argparse.Namespace, rdzv_conf: Mapping[str, str]) -> Job:
    """Raises ValueError for arguments of torchrun's that the launcher cannot follow."""
    nodes, most = map(int, torchrun.parse_min_max_nnodes(args.nnodes))
    if args.rdzv_backend != "static" or args.rdzv_endpoint or nodes != most:
        raise ValueError("it needs a fixed --nnodes and --master-addr; use torchrun for --rdzv-*")
    if not 0 <= args.node_rank < nodes:
        raise ValueError(f"--node-rank is {args.node_rank}, expected one of {nodes} nodes from 0")
    if args.standalone and nodes > 1:
        raise ValueError(f"--standalone is for one node, but --nnodes is {nodes}")
    master = args.master_addr.strip("[]"), args.master_port or DEFAULT_PORT
    wait_time = REPLACEMENT_SECONDS if args.max_restarts else WAIT_SECONDS
    wait_time = float(rdzv_conf.get("join_timeout", wait_time))
    if (save_time := getattr(args, "shutdown_timeout", None)) is None:  # torch 2.7 lacks the flag.
        save_time = int(os.environ.get("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", SAVE_SECONDS))
    return Job(master, nodes, args.node_rank, args.max_restarts, wait_time, save_time)


def say(text: str) -> None:
    sys.stderr.write(f"scape.run: {text}\n")
    sys.stderr.flush()
