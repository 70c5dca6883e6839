# SPDX-License-Identifier: Apache-2.0
"""Node 0's service to all nodes: it starts an attempt when all have come, and tells each node what
happens to the others. It keeps nothing that a replacement of node 0 would lack."""

import secrets
import socket
import threading
import time
from collections import Counter
from contextlib import closing
from typing import NamedTuple

from .._comm.host import addresses, descriptors, door, guarded_store, trust
from .._comm.host.addresses import LOOPBACK
from .job import Job, say
from .line import BEAT_SECONDS, LINE_TOKEN, Arrival, Kind, Line, Start

CLIENTS_PER_NODE = 64  # This is ample for the store's clients in a node's ranks.
REPLACE_SECONDS = 6 * BEAT_SECONDS  # After so long a silence, a newcomer may take a node's number.
LEAVE_SECONDS = 5.0  # At the end, the hub waits this long for the others to read its last message.
POLL_SECONDS = 0.05


class _Member(NamedTuple):
    arrival: Arrival
    line: Line
    reached_at: str  # This is the address of node 0 that the node has dialled.


class Hub:
    """Raises ValueError if it cannot serve the job.

    Attributes:
        address: this node's address for the others, once an attempt has started.
    """

    def __init__(self, job: Job) -> None:
        self._job, self._changed, self.address = job, threading.Condition(), LOOPBACK
        self._waiting: dict[int, _Member] = {}  # These nodes wait for the next attempt.
        self._present: dict[int, _Member] = {}  # These take part in the current one.
        self._running: set[int] = set()  # The workers of these have not ended.
        self._told: set[Kind] = set()
        self._store_ports: dict[bytes, int] = {}  # Only the current attempt's token has one.
        self._door = self._open_door() if job.nodes > 1 else None

    def connect(self) -> socket.socket:
        """Returns a connection for node 0's own line."""
        own, other = socket.socketpair()

        def attend() -> None:
            with other:
                self._attend(other, "")

        threading.Thread(target=attend, name="scape-hub", daemon=True).start()
        return own

    def missing(self) -> str:
        with self._changed:
            nodes = [str(node) for node in range(1, self._job.nodes) if node not in self._waiting]
        return f"missing: node {', '.join(nodes)}"

    def take_stranger(self) -> str | None:
        """Describes the last guest without the secret, once."""
        if self._door is None or (stranger := self._door.stranger) is None:
            return None
        self._door.stranger = None
        return f"{stranger} was refused, since its {trust.SECRET} or {trust.JOB} differs"

    def close(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._running or not self._present, LEAVE_SECONDS)
        if self._door is not None:
            self._door.close()

    def _open_door(self) -> door.Door:
        job, secret = self._job, trust.Secret()
        if fault := descriptors.shortage(files := guarded_store.FILES_PER_CLIENT * job.nodes):
            raise ValueError(f"{job.nodes} nodes are too many: {fault}")
        descriptors.raise_limit(files * CLIENTS_PER_NODE)
        try:
            listener = addresses.listen_as(*job.master, secret.is_set)
        except OSError as error:
            raise ValueError(
                f"node 0 cannot listen at {job.place}: {error}. Give --node-rank=0 to one node "
                "only, on the machine that has this address"
            ) from error
        return door.Door(listener, secret, self._serve)

    def _serve(self, guest: socket.socket) -> None:
        token = door.read(guest, len(LINE_TOKEN))
        if token == LINE_TOKEN:
            self._attend(guest, guest.getsockname()[0].removeprefix("::ffff:"))
        elif port := self._store_ports.get(token):
            with socket.create_connection((LOOPBACK, port)) as local:
                guarded_store.relay(local, guest)

    def _attend(self, connection: socket.socket, reached_at: str) -> None:
        with closing(line := Line(connection, self._job.silent_time)):
            kind, content = line.receive()
            if kind != Kind.ARRIVAL:
                return
            member = _Member(Arrival(*content), line, reached_at)
            with self._changed:
                if refusal := self._mismatch(member.arrival) or self._take_number(member.arrival):
                    say(refusal)
                    line.send(Kind.REFUSAL, refusal)
                else:
                    self._waiting[member.arrival.node] = member
                    if len(self._waiting) == self._job.nodes:
                        self._start()
            while kind != Kind.LOSS:
                kind, content = line.receive()
                with self._changed:
                    self._handle(member, kind, content)

    def _mismatch(self, new: Arrival) -> str | None:
        for flag, theirs, ours in (
            ("--nnodes", new.nodes, self._job.nodes),
            ("--max-restarts", new.max_restarts, self._job.max_restarts),
        ):
            if theirs != ours:
                return f"{flag} is {ours} on node 0, but {theirs} on node {new.node} ({new.host})"
        return None

    def _take_number(self, new: Arrival) -> str | None:
        """Drops the node that has the newcomer's number, unless its heartbeats show that it is
        alive. In that case, returns the refusal. A node that is stopping may be about to leave, so
        its replacement waits."""
        since = time.monotonic()
        while old := self._waiting.get(new.node) or self._present.get(new.node):
            heard_at = old.line.heard_at
            is_alive = heard_at > since + BEAT_SECONDS  # An earlier beat may have been in flight.
            is_stopping = Kind.STOP in self._told and new.node not in self._waiting
            if old.arrival.launcher == new.launcher:
                self._handle(old, Kind.LOSS, "has lost its connection")
            elif time.monotonic() - heard_at > REPLACE_SECONDS:
                self._handle(old, Kind.LOSS, "was replaced")
            elif is_alive and not is_stopping:
                return (
                    f"two nodes have --node-rank={new.node}: {old.arrival.host} came first, so "
                    f"{new.host} is refused"
                )
            else:
                self._changed.wait(POLL_SECONDS)
        return None

    def _start(self) -> None:
        self._present, self._waiting = dict(sorted(self._waiting.items())), {}
        self._running, self._told = {*self._present}, set()
        self._store, token = guarded_store.local_store(), secrets.token_bytes(len(LINE_TOKEN))
        self._store_ports = {token: self._store.port}
        members = self._present.values()
        self.address = min((m.reached_at for m in members if m.reached_at), default=LOOPBACK)
        restarts = max(member.arrival.restarts for member in members)
        common = restarts, token.hex(), self._store.port, addresses.network_stack()
        every, before = Counter[str](), Counter[str]()  # They count the ranks of each role.
        for arrival, *_ in members:
            every[arrival.role] += arrival.workers
        for arrival, line, _ in members:
            ranks = sum(before.values()), sum(every.values())
            line.send(Kind.START, Start(*common, *ranks, before[arrival.role], every[arrival.role]))
            before[arrival.role] += arrival.workers

    def _handle(self, member: _Member, kind: Kind, text: str) -> None:
        node = member.arrival.node
        if self._present.get(node) is member and node in self._running:
            if kind == Kind.LOSS:
                self._tell(Kind.FAILURE, f"node {node} ({member.arrival.host}) {text}")
            if kind in (Kind.LOSS, Kind.END):
                self._running.remove(node)
            else:
                self._tell(kind, text)
            if not self._running:
                self._tell(Kind.END, None)
        if kind == Kind.LOSS:
            member.line.close()
            for members in self._waiting, self._present:
                if members.get(node) is member:
                    del members[node]
            self._changed.notify_all()

    def _tell(self, kind: Kind, text: str | None) -> None:
        if kind not in self._told:
            self._told.add(kind)
            for member in self._present.values():
                member.line.send(kind, text)
