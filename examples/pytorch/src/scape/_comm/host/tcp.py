# SPDX-License-Identifier: Apache-2.0
"""The state of TCP sockets, and advice on a host's settings. The C++ core tunes the sockets."""

import socket
from typing import NamedTuple

from ... import _core

# The TCP user timeout of store connections. Regrouping needs the store even after a long outage.
STORE_PATIENCE_MS = 24 * 3600 * 1000
ADVICE = (
    "sysctl -w net.ipv4.tcp_congestion_control=bbr net.ipv4.tcp_slow_start_after_idle=0 "
    "net.ipv4.tcp_rmem='4096 131072 134217728' net.ipv4.tcp_wmem='4096 16384 134217728'"
)
NCCL_SOCKETS = "NCCL_SOCKET_NTHREADS=2 NCCL_NSOCKS_PERTHREAD=4"

bbr_from = _core.bbr_from  # It raises ValueError if the variable SCAPE_BBR is invalid.


class SocketState(NamedTuple):
    """The fields of the core's tcp_state. The round trip is in seconds."""

    congestion: str
    keepalive: bool
    round_trip: float
    written: int = 0
    resent: int = 0

    @property
    def has_bbr(self) -> bool:
        return self.congestion.startswith("bbr")


def remedies(nccl: bool) -> list[str]:
    """Returns advice on tuning TCP for high-latency links. It mentions containers, because loading
    BBR needs CAP_NET_ADMIN, and a container's /proc/sys is usually read-only.
    """
    found = [
        f"As root on every host, run: {ADVICE}",
        "An unprivileged container can neither do that nor load BBR, so ask its provider",
    ]
    if nccl:
        found.append(f"More sockets need no privileges. On all ranks, export {NCCL_SOCKETS}")
    return found


def state_of(connection: socket.socket) -> SocketState:
    return SocketState(*_core.tcp_state_of(connection.fileno()))


def outlast_outages(connection: socket.socket) -> None:
    """Keeps a store's connection open through idle times and outages. Probes from one end are
    enough to keep a firewall from dropping it."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, STORE_PATIENCE_MS)
    _core.keep_alive(connection.fileno(), STORE_PATIENCE_MS / 1000)
