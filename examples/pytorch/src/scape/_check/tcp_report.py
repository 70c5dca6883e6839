# SPDX-License-Identifier: Apache-2.0
"""The TCP settings of each host, and of the backend's sockets once scape has tuned them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from .._comm.host import sockets, tcp
from .rendezvous import Rendezvous

# A socket buffer may limit the rate once this fraction of it is in flight, since the kernel's
# overhead can take half of the buffer.
TIGHT = 0.25
HOST_REMEDY = 'transport="host" opens as many connections as the buffers call for, without root'


def describe(host: tcp.HostSettings, states: Sequence[tcp.SocketState]) -> Iterator[str]:
    buffers = host.send_buffer, host.receive_buffer
    send, receive = (f"{size / 2**20:.3g} MiB" if size else "unknown" for size in buffers)
    slow_start = {True: "on", False: "off", None: "unknown"}[host.slow_start_after_idle]
    yield (
        f"system: {host.congestion or 'unknown'}, send buffer {send}, receive buffer {receive}, "
        f"slow start after idle {slow_start}"
    )
    if not (used := [state for state in states if state.written]):
        yield "scape's sockets: none carried data"
        return
    busiest = max(used, key=lambda state: (state.round_trip >= tcp.LONG_SECONDS, state.written))
    resent = sum(state.resent for state in used) / sum(state.written for state in used)
    yield (
        f"scape's sockets: {busiest.congestion}, keepalive {'on' if busiest.keepalive else 'off'}, "
        f"{100 * resent:.2f} % of the bytes retransmitted"
    )


def limits(
    host: tcp.HostSettings, states: Sequence[tcp.SocketState], in_flight: float
) -> list[str]:
    """Returns warnings about TCP settings that may slow training down. `in_flight` is the bytes
    that a connection must carry per round trip, where further connections are not available.
    """
    far, found = [state for state in states if state.round_trip >= tcp.LONG_SECONDS], []
    if far and not any(state.has_bbr for state in far):
        found.append("Without BBR, a little packet loss can make a step ten times as long.")
    buffers = filter(None, (host.send_buffer, host.receive_buffer))
    if far and any(in_flight > TIGHT * size for size in buffers):
        found.append("The buffers may limit these connections' rate at this round trip.")
    return found


def remedies(nccl: bool) -> list[str]:
    return [*tcp.remedies(nccl), *[HOST_REMEDY] * nccl]


def lines(rendezvous: Rendezvous, backend: str, in_flight: float) -> Iterator[str]:
    """Collective. Yields the report's lines on each host's TCP settings, with advice if needed."""
    host = tcp.host_settings()
    states = [each.state for each in sockets.connections(backend).values()]
    every = rendezvous.gather("tcp", [[*describe(host, states)], limits(host, states, in_flight)])
    firsts = [peers[0] for peers in rendezvous.hosts()]
    yield "\nTCP settings"
    for peer in firsts:
        settings, limited = every[peer.rank]
        yield "\n    ".join([f"  {peer}", *settings, *limited])
    if any(every[peer.rank][1] for peer in firsts):
        yield from (f"  {line}" for line in remedies(backend == "nccl"))
