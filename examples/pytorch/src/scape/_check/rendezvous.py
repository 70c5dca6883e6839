# SPDX-License-Identifier: Apache-2.0
"""Finds and probes the other ranks before creating a process group, which would hang on a fault."""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any, NamedTuple

import torch.distributed as dist

from . import addresses, echo
from .arguments import Launch

POLL_SECONDS = 0.1
PROBES_AT_ONCE = 128


class CheckError(RuntimeError):
    """A problem that the check has diagnosed. Its message names the ranks at fault."""


class Peer(NamedTuple):
    rank: int
    host_name: str
    node: str  # torchrun's GROUP_RANK
    network_stack: str
    interfaces: dict[str, str]
    endpoint: echo.Endpoint
    settings: dict[str, Any]  # must be equal on all ranks

    def __str__(self) -> str:
        return f"rank {self.rank} ({self.host_name}, {self.endpoint.address})"


def name_ranks(ranks: Iterable[int]) -> str:
    """Formats ranks as ranges, such as "ranks 0-3, 8"."""
    every = set(ranks)
    firsts, lasts = (sorted(r for r in every if r + side not in every) for side in (-1, 1))
    runs = (f"{a}-{b}" if a < b else f"{a}" for a, b in zip(firsts, lasts))
    return f"rank{'s' * (len(every) > 1)} {', '.join(runs)}"


def _wait_for_master(master: tuple[str, int], timeout: float) -> None:
    end = time.monotonic() + timeout
    while True:
        try:
            return socket.create_connection(master, max(end - time.monotonic(), 1)).close()
        except OSError as error:
            if time.monotonic() > end:
                raise CheckError(
                    f"cannot reach rank 0 at {master[0]}:{master[1]} within {timeout:g} s "
                    f"({error}). Check that it runs, MASTER_ADDR, MASTER_PORT and the firewall"
                ) from error
        time.sleep(POLL_SECONDS)


class Rendezvous:
    """Lets the ranks meet through the launcher's store. `peers` has those that have arrived."""

    def __init__(self, launch: Launch, timeout: float) -> None:
        self.launch, self.timeout = launch, timeout
        # torch gets a longer timeout, so that the check's own watchdog fires first.
        self.torch_timeout = timedelta(seconds=3 * timeout + 60)
        self.peers: dict[int, Peer] = {}
        self.agent_has_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"

    def open(self) -> None:
        host, port = self.launch.master
        if self.launch.rank == 0 and not self.agent_has_store:
            how: dict[str, Any] = {"is_master": True, "wait_for_workers": False}
            if addresses.is_loopback(host):
                how["master_listen_fd"] = addresses.listen_on(host, port).detach()
                how["use_libuv"] = False  # in torch 2.7, libuv cannot adopt an open socket
            self.store = self.connect(**how)
        else:
            _wait_for_master((host, port), self.timeout)
            self.store = self.connect()

    def connect(self, **how: Any) -> dist.Store:
        """Opens a connection to the store. Each thread needs its own, since a wait blocks it."""
        store = dist.TCPStore(*self.launch.master, timeout=self.torch_timeout, **how)
        attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
        return dist.PrefixStore(f"scape.check/{attempt}", store)

    def _gather(self, name: str, own: object) -> dict[int, Any]:
        """Publishes `own` in the store, and returns by rank the values that arrive in time."""
        keys = {rank: f"{name}/{rank}" for rank in range(self.launch.size)}
        self.store.set(keys[self.launch.rank], json.dumps(own))
        end = time.monotonic() + self.timeout
        while not self.store.check([*keys.values()]):
            if time.monotonic() > end:
                keys = {rank: key for rank, key in keys.items() if self.store.check([key])}
            time.sleep(POLL_SECONDS)
        return dict(zip(keys, map(json.loads, self.store.multi_get([*keys.values()]))))

    def gather(self, name: str, own: object) -> list[Any]:
        """Collective. All-gathers `own` as JSON. Raises CheckError if a rank does not answer."""
        found = self._gather(name, own)
        if silent := [str(peer) for rank, peer in self.peers.items() if rank not in found]:
            raise CheckError(f"no answer for {self.timeout:g} s from {', '.join(silent)}")
        return [*found.values()]

    def meet(self, backend: str, settings: dict[str, Any]) -> None:
        """Collective. Raises CheckError unless all ranks arrive, with the same settings."""
        rank, host, interfaces = self.launch.rank, socket.gethostname(), addresses.interfaces()
        if self.store.add(f"claims/{rank}", 1) > 1:
            raise CheckError(f"two processes have RANK={rank}, one of them on {host}")
        endpoint = echo.serve(addresses.advertised(backend, interfaces), self.timeout)
        place = host, os.environ.get("GROUP_RANK", ""), addresses.network_stack()
        own = Peer(rank, *place, interfaces, endpoint, settings)
        arrived = (Peer(*fields) for fields in self._gather("peer", own).values())
        self.peers = {p.rank: p._replace(endpoint=echo.Endpoint(*p.endpoint)) for p in arrived}
        first, *others = self.peers.values()
        for peer in others:
            for name, value in first.settings.items():
                if (theirs := peer.settings.get(name)) != value:
                    raise CheckError(f"{name} is {value} on {first}, but {theirs} on {peer}")
        if missing := set(range(self.launch.size)) - self.peers.keys():
            raise CheckError(
                f"{name_ranks(missing)} did not arrive within {self.timeout:g} s. These hosts "
                f"did: {', '.join(str(ranks[0]) for ranks in self.hosts())}"
            )

    def hosts(self) -> list[list[Peer]]:
        by_host: dict[tuple[str, ...], list[Peer]] = {}
        for peer in self.peers.values():
            by_host.setdefault((peer.host_name, peer.node, peer.network_stack), []).append(peer)
        return [*by_host.values()]

    def probe(self, peers: Sequence[Peer]) -> list[float | str]:
        with ThreadPoolExecutor(PROBES_AT_ONCE) as pool:
            return [*pool.map(lambda peer: echo.probe(peer.endpoint, self.timeout / 4), peers)]

    def round_trips(self, backend: str) -> list[list[float]]:
        """Collective. Returns the matrix of round-trip times between the ranks, in seconds. Raises
        CheckError if a rank's address is unreachable.
        """
        return self._round_trips(backend, [*self.peers.values()])

    def fault_of(self, backend: str) -> str | None:
        """Collective. Says why a backend other than that of meet() could not connect, if so."""
        own: echo.Endpoint | str
        try:
            own = echo.serve(addresses.advertised(backend, addresses.interfaces()), self.timeout)
        except ValueError as error:
            own = f"{self.peers[self.launch.rank]}: {error}"
        every = self.gather(f"{backend} endpoint", own)
        if faults := [each for each in every if isinstance(each, str)]:
            return faults[0]
        pairs = zip(self.peers.values(), every)
        try:
            self._round_trips(backend, [p._replace(endpoint=echo.Endpoint(*at)) for p, at in pairs])
        except CheckError as error:
            return str(error)
        return None

    def _round_trips(self, backend: str, peers: Sequence[Peer]) -> list[list[float]]:
        def advice(peer: Peer) -> str:
            listed = ", ".join(f"{name} ({address})" for name, address in peer.interfaces.items())
            return f"{addresses.variable_of(backend)} chooses among its interfaces: {listed}"

        places = [(peer.network_stack, peer.endpoint.address) for peer in peers]
        distinct = [*dict.fromkeys(places)]
        targets = [peers[places.index(place)] for place in distinct]
        faults = [
            f"{peer} advertises a loopback address, which no other host can reach. {advice(peer)}"
            for peer in targets
            if addresses.is_loopback(peer.endpoint.address)
            and any(other.network_stack != peer.network_stack for other in targets)
        ]
        rows = [] if faults else self.gather(f"{backend} probes", self.probe(targets))
        for peer, results in zip(targets, zip(*rows)):
            if failed := [rank for rank, result in enumerate(results) if isinstance(result, str)]:
                faults.append(
                    f"{name_ranks(failed)} cannot reach {peer} on port {peer.endpoint.port}: "
                    f"{results[failed[0]]}. {advice(peer)}"
                )
        if faults:
            raise CheckError("\n".join(faults))
        columns = [*map(distinct.index, places)]
        return [[row[column] for column in columns] for row in rows]
