# SPDX-License-Identifier: Apache-2.0
"""Finds and probes the other ranks before creating a process group, which would hang on a fault."""

import json
import os
import socket
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import torch.distributed as dist

from .._comm.host import addresses, descriptors, echo, guarded_store, trust
from .._comm.host.trust import Secret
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


class Rendezvous:
    """Lets the ranks meet through the launcher's store. `peers` has those that have arrived."""

    def __init__(self, launch: Launch, timeout: float) -> None:
        self.launch, self.timeout = launch, timeout
        # torch gets a longer timeout, so that the check's own watchdog fires first.
        self.torch_timeout = timedelta(seconds=3 * timeout + 60)
        self.peers: dict[int, Peer] = {}
        self.agent_has_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
        self._hosts_store, self._secret = launch.rank == 0 and not self.agent_has_store, Secret()

    def open(self) -> None:
        """Raises CheckError if this rank cannot reach the store, or is not admitted."""
        self._store_at = host, port = self.launch.master
        files = self.launch.size * (2 * guarded_store.FILES_PER_CLIENT if self._hosts_store else 1)
        if fault := descriptors.shortage(files):
            raise CheckError(f"WORLD_SIZE is {self.launch.size}, and {fault}")
        if self._hosts_store:
            listener = addresses.listen_as(host, port, self._secret.is_set)
            self._server = guarded_store.StoreServer(listener, self._secret)
            self._store_at = addresses.LOOPBACK, self._server.store.port
        elif not self.agent_has_store:
            try:
                self._secret.expect_for(addresses.towards(host, port))
                admitted = guarded_store.knock_until((host, port), self._secret, self.timeout)
            except PermissionError as error:
                raise CheckError(f"rank 0 at {host}:{port} is refused: {error}") from error
            except OSError as error:
                raise CheckError(
                    f"cannot reach rank 0 at {host}:{port} within {self.timeout:g} s ({error}). "
                    "Check that it runs, MASTER_ADDR, MASTER_PORT and the firewall"
                ) from error
            self._store_at = addresses.LOOPBACK, guarded_store.forward(admitted, self._secret).port
        self.store = self.connect()

    def connect(self) -> dist.Store:
        """Opens a connection to the store. Each thread needs its own, since a wait blocks it."""
        store = dist.TCPStore(*self._store_at, timeout=self.torch_timeout)
        attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
        # torchrun's store admits anyone, so the keys themselves keep other jobs out.
        return dist.PrefixStore(f"scape.check/{self._secret.sign('check', attempt).hex()}", store)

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
        self._secret.expect_for(address := addresses.advertised(backend, interfaces))
        _, endpoint = echo.serve(address, self._secret)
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
                f"did: {', '.join(str(ranks[0]) for ranks in self.hosts())}. All need the same "
                f"{trust.SECRET} and {trust.JOB}"
            )

    def hosts(self) -> list[list[Peer]]:
        by_host: dict[tuple[str, ...], list[Peer]] = {}
        for peer in self.peers.values():
            by_host.setdefault((peer.host_name, peer.node, peer.network_stack), []).append(peer)
        return [*by_host.values()]

    def probe(self, peers: Sequence[Peer]) -> list[float | str]:
        probe = partial(echo.probe, secret=self._secret, timeout=self.timeout / 4)
        with ThreadPoolExecutor(PROBES_AT_ONCE) as pool:
            return [*pool.map(probe, (peer.endpoint for peer in peers))]

    def round_trips(self, backend: str) -> list[list[float]]:
        """Collective. Returns the matrix of round-trip times between the ranks, in seconds. Raises
        CheckError if a rank's address is unreachable.
        """
        peers = [*self.peers.values()]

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
