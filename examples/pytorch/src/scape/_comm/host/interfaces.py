# SPDX-License-Identifier: Apache-2.0
"""Chooses the network interface of the gloo groups that scape makes.

torch would take the address of the host's name, which on Debian is a loopback address, and gloo
waits five timeouts for a peer that cannot connect. So the ranks first probe each other's addresses,
beginning with those on which the parent group has connected.
"""

import os
import socket
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, suppress
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch.distributed as dist

from ..._torch import c10d
from ..collectives import objects_of
from . import addresses, descriptors, echo, sockets
from .rendezvous import environment
from .trust import Secret

VARIABLE = addresses.variable_of("gloo")
PROBE_SECONDS = 3.5  # This allows for two lost SYNs.
PROBES_AT_ONCE = 64

# Each group's value of VARIABLE. An empty one stands for the address of the host's name.
_chosen: WeakKeyDictionary[dist.ProcessGroup, str] = WeakKeyDictionary()


class _Offer(NamedTuple):
    """The address that a rank proposes, and how many more it could."""

    who: str
    machine: str
    endpoint: echo.Endpoint
    others: int


def _candidates(group: dist.ProcessGroup, known: dict[str, str]) -> dict[str, str]:
    """Maps this rank's possible addresses, best first, to their values of VARIABLE. Raises
    ValueError if the user's value names no interface."""
    default = {addresses.advertised("gloo", known): os.environ.get(VARIABLE, "")}
    if os.environ.get(VARIABLE):
        return default
    style = "gloo" if "cpu:gloo" in dist.get_backend_config(group) else "nccl"
    in_use = Counter(each.own[0] for each in sockets.connections(style).values())
    wanted = [address for address, _ in in_use.most_common()]
    if (store := c10d.tcp_store_behind(c10d.store_of(group))) is not None:
        with suppress(OSError):
            wanted.append(addresses.towards(store.host, store.port))
    names = {**default, **addresses.names_by_address()}
    usable = (a for a in (*wanted, *default) if a in names and not addresses.is_loopback(a))
    return {address: names[address] for address in usable} or default


def _faults(own: _Offer, offers: Sequence[_Offer], secret: Secret) -> dict[tuple[str, str], str]:
    """Probes one rank at each address of the other machines. Maps those that fail to the reason."""
    targets = {(o.machine, o.endpoint.address): o for o in offers[::-1] if o.machine != own.machine}

    def fault(offer: _Offer) -> str | None:
        address, port, _ = offer.endpoint
        if addresses.is_loopback(address):
            return f"{offer.who} has only the loopback address {address} to offer"
        if isinstance(result := echo.probe(offer.endpoint, secret, PROBE_SECONDS, 1), str):
            return f"{own.who} cannot reach {offer.who} at {address}, port {port}: {result}"
        return None

    with ThreadPoolExecutor(PROBES_AT_ONCE) as pool:
        return {place: why for place, why in zip(targets, pool.map(fault, targets.values())) if why}


def _probed(group: dist.ProcessGroup, who: str, machine: str, candidates: dict[str, str]) -> str:
    """Collective. Returns the first of this rank's candidates that all other machines reach."""
    # The servers' tokens travel within the group, so they are secret enough.
    left, reasons, secret = [*candidates], dict[tuple[str, str], str](), Secret("", "")
    while True:
        with ExitStack() as serving:
            server, endpoint = echo.serve(left[0], secret)
            serving.callback(server.close)
            offers = objects_of(group, own := _Offer(who, machine, endpoint, len(left) - 1))
            every = objects_of(group, _faults(own, offers, secret))
        failed = {place: why for faults in every[::-1] for place, why in faults.items()}
        if not failed:
            return candidates[left[0]]
        reasons.update(failed)
        for last in offers:
            if not last.others and (last.machine, last.endpoint.address) in failed:
                tried = (why for (at, _), why in reasons.items() if at == last.machine)
                raise ConnectionError(
                    f"scape: {'. '.join(tried)}. Open the hosts' ephemeral ports to each other, or "
                    f"name another interface in {VARIABLE}"
                )
        left = left[(machine, left[0]) in failed :]


def choose(group: dist.ProcessGroup) -> None:
    """Collective. Prepares a new gloo group among the ranks of `group`; see applied().

    Raises, on all ranks:
        ConnectionError: if some rank has no address that all others reach.
        RuntimeError: if some rank lacks file descriptors, or its GLOO_SOCKET_IFNAME is invalid.
    """
    who, machine = f"rank {dist.get_rank()} ({socket.gethostname()})", ""
    candidates: dict[str, str] = {}
    if not (fault := descriptors.shortage(group.size())) and group not in _chosen:
        known = addresses.interfaces()
        machine = repr((addresses.network_stack(), known))  # Clones of a VM share a stack's id.
        try:
            candidates = _candidates(group, known)
        except ValueError as error:
            fault = str(error)
    machines, faults = zip(*objects_of(group, (machine, fault and f"scape, {who}: {fault}")))
    if any(faults):
        raise RuntimeError(next(filter(None, faults)))
    if group not in _chosen and len({*machines}) == 1:
        loopback = addresses.names_by_address().get(addresses.LOOPBACK, "")
        _chosen[group] = os.environ.get(VARIABLE) or loopback
    elif group not in _chosen:
        _chosen[group] = _probed(group, who, machine, candidates)


def applied(group: dist.ProcessGroup | None) -> AbstractContextManager[None]:
    """Within the block, gloo listens where choose() has decided for `group`, if it has."""
    name = _chosen.get(group or dist.group.WORLD)
    return environment({VARIABLE: name} if name else {})


def inherit(part: dist.ProcessGroup, parent: dist.ProcessGroup) -> None:
    if parent in _chosen:
        _chosen[part] = _chosen[parent]
