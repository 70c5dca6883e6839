# SPDX-License-Identifier: Apache-2.0
"""Starts the ranks, over loopback or on the emulated hosts of hosts.sh."""

from __future__ import annotations

import ctypes
import multiprocessing
import multiprocessing.connection
import os
import secrets
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

HOSTS = Path(__file__).resolve().with_name("hosts.sh")
LOOPBACK = "loopback"


@contextmanager
def hosts(link: str, count: int) -> Iterator[None]:
    """Keeps `count` emulated hosts with links of RATE or RATE:ROUND_TRIP. Loopback needs none."""
    if link == LOOPBACK:
        yield
        return
    try:
        if subprocess.call(["sh", HOSTS, "up", str(count), link]) != 0:
            sys.exit(
                f"cannot emulate '{link}': this needs root, iproute2 and a rate such as 1gbit; "
                "a round trip, as in 1gbit:50ms, also needs /dev/net/tun"
            )
        yield
    finally:
        subprocess.call(["sh", HOSTS, "down"])


def run_on_host(link: str, rank: int, function: Callable[[int], None]) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo" if link == LOOPBACK else "wire"
    if link != LOOPBACK:
        host = f"{os.environ.get('SCAPE_HOSTS') or 'scape'}-{rank}"
        with open(f"/run/netns/{host}") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
                raise OSError(ctypes.get_errno(), f"cannot enter the host {host}")
    function(rank)


def launch(link: str, count: int, function: Callable[[int], None], imports: Sequence[str]) -> None:
    """Calls function(rank) in fresh processes, within `hosts`. Exits if one of them fails.

    They are forked from a server that has imported the modules `imports`, once for all calls.
    """
    os.environ["OMP_NUM_THREADS"] = "1"
    os.environ.setdefault("SCAPE_SECRET", secrets.token_hex())
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")  # torch uses huge pages, for all peers
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(list(imports))
    ranks = []
    try:
        for rank in range(count):
            process = context.Process(target=run_on_host, args=(link, rank, function))
            process.start()
            ranks.append(process)
        while (codes := [process.exitcode for process in ranks]) != [0] * count:
            if any(codes):
                sys.exit(f"a rank failed; exit codes: {codes}")
            running = [process for process, code in zip(ranks, codes) if code is None]
            multiprocessing.connection.wait([process.sentinel for process in running])
    finally:
        for process in ranks:
            process.kill()
            process.join()
