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


def bits_per_second(link: str) -> list[float]:
    """A link may list several rates, each of which lasts for an equal part of a run's steps."""
    rate = r"([1-9]\d*)([mg])bit"
    if not re.fullmatch(rf"{rate}(,{rate})*:\d+ms", link):
        raise ValueError(f"{link}: expected loopback, or a link such as 100mbit:100ms")
    return [int(count) * {"m": 1e6, "g": 1e9}[unit] for count, unit in re.findall(rate, link)]


def changes(link: str, steps: int) -> dict[int, float]:
    """Maps each step before which the link changes to its new rate."""
    rates = [] if link == launcher.LOOPBACK else bits_per_second(link)
    return {steps * i // len(rates): rates[i] for i in range(1, len(rates))}


def run_in(namespace: str, command: str) -> str:
    return subprocess.check_output(["ip", "netns", "exec", namespace, *command.split()], text=True)


def set_rate(count: int, bits: float) -> None:
    # A burst of one packet: the usual one would let a whole step's messages pass at once.
    prefix, shaper = os.environ["SCAPE_HOSTS"], f"root tbf rate {bits:.0f}bit burst 1600 limit 64mb"
    for rank in range(count):
        run_in(f"{prefix}-{rank}", f"tc qdisc replace dev wire {shaper}")
        run_in(f"{prefix}-switch", f"tc qdisc replace dev plug{rank} {shaper}")


@contextmanager
def scaled_hosts(link: str, count: int, scale: float) -> Iterator[None]:
    """A network of this process's own, with the link's round trip and `scale` times its rate."""
    if link == launcher.LOOPBACK:
        yield
        return
    prefix = os.environ["SCAPE_HOSTS"] = f"{os.environ.get('SCAPE_HOSTS') or 'scape'}{os.getpid()}"
    with launcher.hosts(link.rpartition(",")[2], count):
        set_rate(count, scale * bits_per_second(link)[0])
        for rank in range(count):
            host = f"{prefix}-{rank}"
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
