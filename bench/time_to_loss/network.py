# SPDX-License-Identifier: Apache-2.0
"""Emulated hosts whose links are as much slower as the model is smaller."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ..step import launcher


def bits_per_second(link: str) -> float:
    match = re.fullmatch(r"([1-9]\d*)([mg])bit:\d+ms", link)
    if not match:
        raise ValueError(f"{link}: expected loopback, or a link such as 100mbit:100ms")
    return int(match[1]) * {"m": 1e6, "g": 1e9}[match[2]]


def run_in(namespace: str, command: str) -> str:
    return subprocess.check_output(["ip", "netns", "exec", namespace, *command.split()], text=True)


@contextmanager
def scaled_hosts(link: str, count: int, scale: float) -> Iterator[None]:
    """A network of this process's own, with the link's round trip and `scale` times its rate."""
    if link == launcher.LOOPBACK:
        yield
        return
    prefix = os.environ["SCAPE_HOSTS"] = f"{os.environ.get('SCAPE_HOSTS') or 'scape'}{os.getpid()}"
    # A burst of one packet: the usual one would let a whole step's messages pass at once.
    shaper = f"root tbf rate {scale * bits_per_second(link):.0f}bit burst 1600 limit 64mb"
    with launcher.hosts(link, count):
        for rank in range(count):
            host = f"{prefix}-{rank}"
            run_in(host, f"tc qdisc replace dev wire {shaper}")
            run_in(f"{prefix}-switch", f"tc qdisc replace dev plug{rank} {shaper}")
            # At such rates TCP would queue seconds' worth at once, and take the wait for a loss.
            run_in(host, "ip link set wire gso_max_segs 1")
            run_in(host, f"ip route change {run_in(host, 'ip route show')} rto_min 30s")
        yield


def sent_bytes() -> int:
    """By the calling rank's emulated host; 0 over loopback."""
    for line in Path("/proc/thread-self/net/dev").read_text().splitlines():
        name, _, counters = line.partition(":")
        if name.strip() == "wire":
            return int(counters.split()[8])
    return 0
