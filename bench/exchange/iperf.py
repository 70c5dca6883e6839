# SPDX-License-Identifier: Apache-2.0
"""Runs iperf3 between two ranks."""

from __future__ import annotations

import json
import socket
import statistics
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from scape._comm.communicator import Communicator


@contextmanager
def server(address: str) -> Iterator[int]:
    """Yields the port on which iperf3 listens for one test."""
    with socket.create_server((address, 0)) as reserved:
        port = reserved.getsockname()[1]
    command = ["iperf3", "--server", "--one-off", "--forceflush", "--interval=0"]
    command += [f"--bind={address}", f"--port={port}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            if not any("listening" in line for line in process.stdout or ()):
                raise RuntimeError(f"iperf3 cannot listen at {address}:{port}")
            yield port
        finally:
            process.kill()


def client(address: str, port: int, options: Sequence[str]) -> float:
    """Returns the bytes per second that arrive, in the mean over the directions in use."""
    command = ["iperf3", "--json", f"--client={address}", f"--port={port}", *options]
    report = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout)
    if "error" in report:
        raise RuntimeError(f"iperf3: {report['error']}")
    sums = (sums for name, sums in report["end"].items() if name.startswith("sum_received"))
    return statistics.fmean(each["bits_per_second"] for each in sums) / 8


def rate(comm: Communicator, address: str, options: Sequence[str]) -> float:
    """Collective. Returns client()'s rate from rank 1 to rank 0, which has `address`."""
    if comm.rank == 0:
        with server(address) as port:
            comm.gather_sizes(port)
            return float(comm.gather_sizes(0)[1])
    port = comm.gather_sizes(0)[0]
    return float(comm.gather_sizes(round(client(address, port, options)))[1])
