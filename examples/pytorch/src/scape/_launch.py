# SPDX-License-Identifier: Apache-2.0
"""Starts torchrun on a guarded store, and on the network interface that leads to the first node.

torchrun's own store would listen on all interfaces, and admit anyone. Here each node's torchrun
sees a store on loopback. On the first node that is the real one, and on the others a relay to it.
"""

import argparse
import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from torch.distributed import run as torchrun

from ._comm.error_text import without_prefix
from ._comm.host import addresses, descriptors, guarded_store, trust
from ._comm.host.addresses import LOOPBACK
from ._comm.host.trust import Secret

DEFAULT_PORT = 29500
WAIT_SECONDS = 600.0  # The nodes wait this long for each other, as torchrun's do.
QUIET_SECONDS = 5.0  # A node says what it waits for after this time.
LEAVE_SECONDS = 5.0  # At the end, the first node keeps its store this long for the others.
POLL_SECONDS = 0.05
CLIENTS_PER_NODE = 64  # This is ample for the store's clients in a node's torchrun and ranks.

# The store's port on loopback, and this node's address for the others.
Meeting = Iterator[tuple[int, str]]


class _Wait:
    """Says what this node waits for, once per cause, if that takes long."""

    def __init__(self, what: str) -> None:
        self._what, self._start, self._said = what, time.monotonic(), set[str]()

    def note(self, cause: object) -> None:
        if (seconds := time.monotonic() - self._start) > WAIT_SECONDS:
            raise TimeoutError(f"gave up after {WAIT_SECONDS:g} s ({cause})")
        if seconds > QUIET_SECONDS:
            self.say(cause)

    def say(self, cause: object) -> None:
        if str(cause) not in self._said:
            self._said.add(str(cause))
            print(f"scape.run: waiting for {self._what} ({cause})", file=sys.stderr, flush=True)


@contextmanager
def _alone() -> Meeting:
    store = guarded_store.local_store(is_shared=True)
    yield store.port, LOOPBACK


@contextmanager
def _as_first(master: tuple[str, int], nodes: int) -> Meeting:
    if fault := descriptors.shortage(guarded_store.FILES_PER_CLIENT * nodes):
        raise ValueError(f"{nodes} nodes are too many: {fault}")
    descriptors.raise_limit(guarded_store.FILES_PER_CLIENT * nodes * CLIENTS_PER_NODE)
    listener = addresses.listen_as(*master, (secret := Secret()).is_set)
    server = guarded_store.StoreServer(listener, secret, is_shared=True)
    wait = _Wait("the other nodes at {}:{}".format(*master))
    cause = "none has come"
    while True:
        is_reached = bool(server.reached_at)  # A stranger that came before it is still named.
        if stranger := server.door.stranger:
            cause = f"{stranger} was refused, since its {trust.SECRET} or {trust.JOB} differs"
            wait.say(cause)
        if is_reached:
            break
        wait.note(cause)
        time.sleep(POLL_SECONDS)
    yield server.store.port, min(server.reached_at.copy())
    end = time.monotonic() + LEAVE_SECONDS
    while server.door.guests and time.monotonic() < end:
        time.sleep(POLL_SECONDS)


@contextmanager
def _as_other(master: tuple[str, int]) -> Meeting:
    wait, secret = _Wait("node 0 at {}:{}".format(*master)), Secret()
    secret.expect_for(addresses.towards(*master))
    admitted = guarded_store.knock_until(master, secret, WAIT_SECONDS, wait.note)
    address = admitted.getsockname()[0]
    relay = guarded_store.forward(admitted, secret)
    yield relay.port, address
    relay.close()


def _nodes(args: argparse.Namespace) -> int:
    nodes, most = map(int, torchrun.parse_min_max_nnodes(args.nnodes))
    if args.rdzv_backend != "static" or args.rdzv_endpoint or nodes != most:
        raise ValueError("it needs a fixed --nnodes and --master-addr; use torchrun for --rdzv-*")
    if args.max_restarts:  # The restarted ranks would read their old addresses from the store.
        raise ValueError("it does not restart ranks; use torchrun with --rdzv-backend=c10d")
    if not 0 <= args.node_rank < nodes:
        raise ValueError(f"--node-rank is {args.node_rank}, expected one of {nodes} nodes from 0")
    if args.standalone and nodes > 1:
        raise ValueError(f"--standalone is for one node, but --nnodes is {nodes}")
    return nodes


def _use_interface_of(address: str) -> None:
    """Makes gloo and NCCL listen on `address`, unless the user has named their interfaces."""
    if name := addresses.names_by_address().get(
        LOOPBACK if addresses.is_loopback(address) else address
    ):
        os.environ.setdefault(addresses.variable_of("gloo"), name)
        os.environ.setdefault(addresses.variable_of("nccl"), f"={name}")


def main(words: Sequence[str] | None = None) -> None:
    """Takes torchrun's arguments. Exits with status 1 if the nodes cannot meet."""
    args = torchrun.parse_args(words)
    master = args.master_addr, args.master_port or DEFAULT_PORT
    with ExitStack() as stack:
        try:
            trust.is_network_trusted()
            if (nodes := _nodes(args)) == 1:
                meeting = _alone()
            else:
                meeting = _as_other(master) if args.node_rank else _as_first(master, nodes)
            args.master_port, address = stack.enter_context(meeting)
        except ValueError as error:
            sys.exit(f"scape.run: {without_prefix(error)}")
        except OSError as error:
            sys.exit("scape.run: cannot meet at {}:{}: {}".format(*master, error))
        _use_interface_of(address)
        args.master_addr, args.standalone = LOOPBACK, False
        torchrun.run(args)
