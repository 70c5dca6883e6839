# SPDX-License-Identifier: Apache-2.0
"""The TCP settings of each host, and of the backend's sockets once scape has tuned them."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from .._comm.host import sockets, tcp
from .._core import LONG_ROUND_TRIP
from .rendezvous import Rendezvous

# A socket buffer may limit the rate once this fraction of it is in flight, since the kernel's
# overhead can take half of the buffer.
TIGHT = 0.25
HOST_REMEDY = 'transport="host" opens as many connections as the buffers call for, without root'


def _sysctl(name: str) -> str:
    """Returns the last word of a TCP setting, or nothing if it cannot be read."""
    try:
        return Path(f"/proc/sys/net/ipv4/tcp_{name}").read_text().split()[-1]
    except (OSError, IndexError):
        return ""


def describe(sizes: Sequence[int], states: Sequence[tcp.SocketState]) -> Iterator[str]:
    """`sizes` has the bytes to which a socket's send and receive buffers can grow, or 0."""
    send, receive = (f"{size / 2**20:.3g} MiB" if size else "unknown" for size in sizes)
    slow_start = {"1": "on", "0": "off"}.get(_sysctl("slow_start_after_idle"), "unknown")
    yield (
        f"system: {_sysctl('congestion_control') or 'unknown'}, send buffer {send}, "
        f"receive buffer {receive}, slow start after idle {slow_start}"
    )
    if not (used := [state for state in states if state.written]):
        yield "scape's sockets: none carried data"
        return
    busiest = max(used, key=lambda state: (state.round_trip >= LONG_ROUND_TRIP, state.written))
    resent = sum(state.resent for state in used) / sum(state.written for state in used)
    yield (
        f"scape's sockets: {busiest.congestion}, keepalive {'on' if busiest.keepalive else 'off'}, "
        f"{100 * resent:.2f} % of the bytes retransmitted"
    )


def limits(sizes: Sequence[int], states: Sequence[tcp.SocketState], in_flight: float) -> list[str]:
    """Returns warnings about TCP settings that may slow training down. `in_flight` is the bytes
    that a connection must carry per round trip, where further connections are not available.
    """
    far, found = [state for state in states if state.round_trip >= LONG_ROUND_TRIP], []
    if far and not any(state.has_bbr for state in far):
        found.append("Without BBR, a little packet loss can make a step ten times as long.")
    if far and any(0 < TIGHT * size < in_flight for size in sizes):
        found.append("The buffers may limit these connections' rate at this round trip.")
    return found


def remedies(nccl: bool) -> list[str]:
    return [*tcp.remedies(nccl), *[HOST_REMEDY] * nccl]


def lines(rendezvous: Rendezvous, backend: str, in_flight: float) -> Iterator[str]:
    """Collective. Yields the report's lines on each host's TCP settings, with advice if needed."""
    sizes = [int(_sysctl(name) or 0) for name in ("wmem", "rmem")]
    states = [each.state for each in sockets.connections(backend).values()]
    every = rendezvous.gather("tcp", [[*describe(sizes, states)], limits(sizes, states, in_flight)])
    firsts = [peers[0] for peers in rendezvous.hosts()]
    yield "\nTCP settings"
    for peer in firsts:
        settings, limited = every[peer.rank]
        yield "\n    ".join([f"  {peer}", *settings, *limited])
    if any(every[peer.rank][1] for peer in firsts):
        yield from (f"  {line}" for line in remedies(backend == "nccl"))
