# SPDX-License-Identifier: Apache-2.0
"""Starts a node's workers for one attempt."""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from torch.distributed.elastic.agent.server import Worker
from torch.distributed.launcher import LaunchConfig

from .._comm.host import addresses
from .._comm.host.addresses import LOOPBACK
from .._comm.host.rendezvous import environment
from .._torch.elastic import Agent
from .job import Job
from .meeting import Meeting

TETHER = Path(__file__).with_name("tether.py")


def _variables(address: str) -> dict[str, str]:
    """Returns the variables that make gloo and NCCL listen on `address`, and DCP's background
    process use the attempt's store. It leaves out those that the user has set."""
    wanted = {"DCP_USE_PREFIX_STORE": "1"}
    if name := addresses.names_by_address().get(
        LOOPBACK if addresses.is_loopback(address) else address
    ):
        for backend, value in ("gloo", name), ("nccl", f"={name}"):
            if not addresses.named_interfaces(backend):
                wanted[addresses.variable_of(backend)] = value
    return {variable: value for variable, value in wanted.items() if variable not in os.environ}


@contextmanager
def started(
    job: Job, config: LaunchConfig, command: Sequence[str], meeting: Meeting
) -> Iterator[Agent]:
    """Runs the workers within the block. Those that are left at its end are killed."""
    start = meeting.start
    workers = [
        Worker(n, start.first_rank + n, start.first_role_rank + n, start.ranks, start.role_ranks)
        for n in range(config.nproc_per_node)
    ]
    reading, writing = os.pipe()
    os.close(reading)
    path = Path("/proc/self/fd").resolve() / str(writing)  # torch passes no descriptor on.
    tethered = [sys.executable, "-S", str(TETHER), str(path), *command]
    store = LOOPBACK, meeting.store_port
    with open(writing, "wb"), closing(Agent(config, tethered, store, job.node)) as agent:
        with environment(_variables(meeting.address)):
            agent.start(workers, start.restarts)
        yield agent
