# SPDX-License-Identifier: Apache-2.0
"""Reads the TCP settings of this host and of a socket, and tunes a socket. It needs Linux, and
changes no setting of the system."""

from __future__ import annotations

import math
import os
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

SWITCH = "SCAPE_BBR"
# A link with a shorter round trip is within a data centre, where a lost packet costs little.
LONG_SECONDS = 0.001
PROBES = 127  # the most unanswered keepalive probes that Linux allows
PROBE_SECONDS = 2, 30  # the shortest and the longest interval between keepalive probes
# The TCP user timeout of store connections. Regrouping needs the store even after a long outage.
STORE_PATIENCE_MS = 24 * 3600 * 1000
ADVICE = (
    "sysctl -w net.ipv4.tcp_congestion_control=bbr net.ipv4.tcp_slow_start_after_idle=0 "
    "net.ipv4.tcp_rmem='4096 131072 134217728' net.ipv4.tcp_wmem='4096 16384 134217728'"
)
NCCL_SOCKETS = {"NCCL_SOCKET_NTHREADS": 2, "NCCL_NSOCKS_PERTHREAD": 4}

# Extracts notsent_bytes, min_rtt, bytes_sent and bytes_retrans from Linux's struct tcp_info.
_INFO = struct.Struct("=144xII48xQQ")
_NO_SAMPLE = 0xFFFFFFFF


class HostSettings(NamedTuple):
    """The TCP settings of this network namespace. Unavailable values are None or empty.

    Attributes:
        congestion: the default congestion control.
        allowed: the congestion controls that a process may choose without privileges.
        send_buffer, receive_buffer: the bytes to which a socket's buffers can grow.
    """

    congestion: str | None
    allowed: list[str]
    send_buffer: int | None
    receive_buffer: int | None
    slow_start_after_idle: bool | None


class SocketState(NamedTuple):
    """The TCP settings and statistics of one socket. Unavailable values are None or 0.

    Attributes:
        keepalive: the idle seconds before a probe, or None if it sends none.
        round_trip: the minimum round-trip time over the last few minutes, in seconds.
        written, resent: the bytes that the process has written, and that TCP has sent again.
    """

    congestion: str | None = None
    keepalive: int | None = None
    round_trip: float = 0.0
    written: int = 0
    resent: int = 0

    @property
    def has_bbr(self) -> bool:
        return (self.congestion or "").startswith("bbr")


def remedies(nccl: bool) -> list[str]:
    """Returns advice on tuning TCP for high-latency links. It mentions containers, because loading
    BBR needs CAP_NET_ADMIN, and a container's /proc/sys is usually read-only.
    """
    found = [
        f"As root on every host, run: {ADVICE}",
        "An unprivileged container can neither do that nor load BBR, so ask its provider",
    ]
    if nccl:
        variables = " ".join(f"{name}={count}" for name, count in NCCL_SOCKETS.items())
        found.append(f"More sockets need no privileges. On all ranks, export {variables}")
    return found


def _sysctl(name: str) -> list[str]:
    try:
        return Path(f"/proc/sys/net/ipv4/tcp_{name}").read_text().split()
    except OSError:
        return []


def host_settings() -> HostSettings:
    names = "wmem", "rmem", "slow_start_after_idle"
    send, receive, slow = (int(words[-1]) if words else None for words in map(_sysctl, names))
    default = next(iter(_sysctl("congestion_control")), None)
    allowed = _sysctl("allowed_congestion_control")
    return HostSettings(default, allowed, send, receive, None if slow is None else bool(slow))


def state_of(connection: socket.socket) -> SocketState:
    if sys.platform != "linux":
        return SocketState()
    try:
        name = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16)
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
        idle = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
        probes = connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    except OSError:
        return SocketState()
    unsent, microseconds, sent, resent = _INFO.unpack(info.ljust(_INFO.size, b"\0"))
    return SocketState(
        congestion=name.partition(b"\0")[0].decode(),
        keepalive=idle if probes else None,
        round_trip=0.0 if microseconds == _NO_SAMPLE else microseconds / 1e6,
        written=sent - resent + unsent,
        resent=resent,
    )


def bbr_from() -> float:
    """Returns the shortest round trip, in seconds, at which a connection should use BBR. Raises
    ValueError if the environment variable SCAPE_BBR is invalid.
    """
    choices = {"auto": LONG_SECONDS, "0": math.inf, "1": 0.0}
    if (value := os.environ.get(SWITCH) or "auto") not in choices:
        raise ValueError(f"the environment variable {SWITCH} is {value!r}, expected 0, 1 or auto")
    return choices[value]


def keep_alive(connection: socket.socket, timeout: float) -> None:
    """Enables TCP keepalive, so that firewalls do not drop an idle connection. Unanswered probes
    close it no sooner than after `timeout` seconds or an hour, whichever is shorter.
    """
    if sys.platform != "linux":
        return
    least, most = PROBE_SECONDS
    seconds = max(least, math.ceil(min(timeout / PROBES, most)))
    with suppress(OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, seconds)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, seconds)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def outlast_outages(connection: socket.socket) -> None:
    """Keeps a store's connection open through idle times and outages. Probes from one end are
    enough to keep a firewall from dropping it."""
    if sys.platform == "linux":
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, STORE_PATIENCE_MS)
        keep_alive(connection, STORE_PATIENCE_MS / 1000)


def tune(connection: socket.socket, timeout: float) -> bool:
    """Enables keepalive on a connected socket, and BBR if SCAPE_BBR and the round trip call for it.
    Returns False if the system has refused BBR.
    """
    keep_alive(connection, timeout)
    state = state_of(connection)
    if state.round_trip < bbr_from() or state.has_bbr or state.congestion is None:
        return True
    try:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
    except OSError:
        return False
    return True
