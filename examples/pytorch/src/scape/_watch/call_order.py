# SPDX-License-Identifier: Apache-2.0
"""Ends the deadlock of ranks that save or deliver at different steps.

Each rank records its steps, and the collective calls between them. A rank that stands still writes
that record to the group's store, and one that waits in such a call reads the others' records. Only
a record that contradicts its own is an error, so a rank that is merely slow causes none.
"""

from __future__ import annotations

import atexit
import json
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from contextlib import suppress
from functools import partial
from itertools import zip_longest
from typing import Any, NamedTuple, Protocol

import torch.distributed as dist

from .._comm import long_waits, standalone
from .._comm.connections import run_together
from .._comm.handlers import handler
from .._comm.lifeline import PeerError, job_ranks, link_of
from .._comm.notices import log
from .._comm.side_channel import in_background
from .._torch import c10d

STALL_SECONDS = 2.0  # A rank that has not moved on for so long uses the store.
STORE_SECONDS = 1.0  # An error or an exit waits so long for the store.
KEPT_STEPS = 8  # A record has the calls of so many steps. No rank gets further ahead.

_orders: weakref.WeakSet[CallOrder] = weakref.WeakSet()
os.register_at_fork(after_in_child=_orders.clear)


class Training(Protocol):
    """The attributes of the optimizer's Training that are read here, whose types are of higher
    layers."""

    replica: Any
    lineage: Any


class Record(NamedTuple):
    """The steps that a rank has begun, and its last calls, each with the count of steps before."""

    steps: int = 0
    calls: tuple[tuple[int, str], ...] = ()

    def after(self, step: int) -> list[str]:
        return [name for steps, name in self.calls if steps == step]

    def contradiction(self, other: Record) -> tuple[str, str] | None:
        """Returns a call since this record's last step, and what `other` has done in its place."""
        if not 0 <= other.steps - self.steps <= KEPT_STEPS:
            return None
        ours, theirs = self.after(self.steps), other.after(self.steps)
        for own, its in zip_longest(ours, theirs[: len(ours)]):
            if its is None and other.steps > self.steps:
                return own, "gone on to the next step"
            if its not in (None, own):
                return own, f"called {its}"
        return None


class _Board(NamedTuple):
    """The keys of one optimizer's replicas in their store."""

    store: dist.Store
    job: int
    rank: int
    ranks: tuple[int, ...]

    def write(self, key: object, value: object) -> None:
        self.store.set(f"scape calls {self.job} {key}", json.dumps(value))

    def read(self, key: object) -> Any:
        name = f"scape calls {self.job} {key}"
        return json.loads(self.store.get(name)) if self.store.check([name]) else None


class CallOrder(long_waits.Watched):
    """Compares the replicas' calls from the first step on. It leaves out the groups of a regroup,
    whose members and stores come and go."""

    def __init__(self, training: Training) -> None:
        self._training, self._lock = weakref.ref(training), threading.Lock()
        self._record, self._published = Record(), Record()
        self._engine_step, self._since, self._looks = -1, 0.0, 0
        self._interrupts: list[Callable[[], None]] = []  # There is one for each call in progress.
        self._look: futures.Future[None] | None = None
        self._warned_of: Record | None = None
        self._error: str | None = None

    def note_step(self) -> None:
        """Call it wherever a step may first wait for other ranks. It counts each step once."""
        if (training := self._compared()) and training.replica.calls != self._engine_step:
            self._engine_step, steps = training.replica.calls, self._record.steps + 1
            calls = (call for call in self._record.calls if call[0] >= steps - KEPT_STEPS)
            self._move_to(Record(steps, (*calls,)))
            _orders.add(self)

    @handler
    def call(self, name: str, interrupt: Callable[[], None] = lambda: None) -> Iterator[None]:
        """Wraps a call that all replicas must make after the same step. If they do not, it closes
        the optimizer's groups, calls `interrupt` to end any other wait, and raises RuntimeError."""
        if not (self in _orders and self._compared()):
            yield
            return
        steps, calls = self._record
        self._interrupts.append(interrupt)
        self._move_to(Record(steps, (*calls, (steps, name))))
        try:
            yield
        except PeerError as error:
            self.explain(error)
            raise
        finally:
            self._interrupts.pop()
        if self._error is not None:  # An aborted NCCL collective may end without an error.
            raise RuntimeError(self._error)

    def explain(self, error: PeerError) -> None:
        """Raises RuntimeError if a rank has caused `error` because the calls differ."""
        has_stalled = self._published.steps >= max(self._record.steps - KEPT_STEPS, 1)
        if self._error is None and has_stalled and (board := self._board()):
            with suppress(RuntimeError, futures.TimeoutError):
                self._error = in_background(partial(board.read, "error")).result(STORE_SECONDS)
        if self._error is not None:
            raise RuntimeError(self._error) from error

    def check(self) -> None:
        is_free = self._look is None or self._look.done()
        if is_free and time.monotonic() - self._since > STALL_SECONDS:
            with suppress(RuntimeError):  # Threads cannot start while the interpreter ends.
                self._look = in_background(self._use_store)

    def end(self) -> None:
        """A thread that returns from the store while the interpreter exits would abort it."""
        self.__exit__(None)
        futures.wait([self._look] if self._look else [], STORE_SECONDS)

    def is_among(self, group: dist.ProcessGroup | None) -> bool:
        """Whether `group` has all replicas."""
        board = self._board()
        return board is not None and {*board.ranks} <= {*job_ranks(group)}

    def _compared(self) -> Training | None:
        if (training := self._training()) is None or training.replica.regrouped:
            return None
        replicas = training.replica.replicas
        return training if replicas.size > 1 and link_of(replicas.group) is None else None

    def _board(self) -> _Board | None:
        if (training := self._compared()) is None:
            return None
        replicas = training.replica.replicas
        if not c10d.is_registered(group := replicas.group or dist.group.WORLD):
            return None
        return _Board(c10d.store_of(group), training.lineage.job, replicas.rank, job_ranks(group))

    def _move_to(self, record: Record) -> None:
        with self._lock:
            self._record, self._since = record, time.monotonic()
            self.__enter__()

    def _use_store(self) -> None:
        """Publishes the record. Outside a call, or without a store, nothing more is to be done."""
        record, interrupts, goes_on = self._record, [*self._interrupts], False
        try:
            if (board := self._board()) is not None:
                if self._published != record:
                    self._published = record
                    board.write(board.rank, record)
                goes_on = bool(interrupts) and self._compare(board, record, interrupts)
        finally:
            with self._lock:
                if not goes_on and self._record is record:
                    self.__exit__(None)

    def _compare(self, board: _Board, own: Record, interrupts: list[Callable[[], None]]) -> bool:
        """Returns whether `own` fits the record of one peer. The peers take turns, which keeps the
        store's load linear in the number of ranks."""
        size, self._looks = len(board.ranks), self._looks + 1
        peer = (board.rank + 1 + self._looks % (size - 1)) % size
        theirs = Record(*board.read(peer) or ())
        here, there = board.ranks[board.rank], board.ranks[peer]
        if (found := own.contradiction(theirs)) is None:
            self._warn_if_absent(own, theirs, here, there)
            return True
        self._error = (
            f"scape: rank {here} has called {found[0]} after {self._engine_step + 1} steps, where "
            f"rank {there} has {found[1]}. All ranks must make that call after the same step; to "
            "save at a SIGTERM, use Checkpoints.exit_if_stopped()"
        )
        try:
            board.write("error", self._error)
            board.read("error")  # Its answer shows that the store has the error.
        finally:
            run_together([*interrupts, *(partial(standalone.close, g) for g in self._groups())])
        return False

    def _warn_if_absent(self, own: Record, theirs: Record, here: int, there: int) -> None:
        """A peer that waits for this rank in a collective of the script looks like a slow one."""
        seconds, calls = time.monotonic() - self._since, own.after(own.steps)
        is_absent = theirs.steps == own.steps and len(theirs.after(own.steps)) < len(calls)
        if calls and is_absent and seconds > long_waits.LONG_SECONDS and self._warned_of is not own:
            self._warned_of = own
            text = "scape: rank %d has waited %.0f s in %s, which rank %d has yet to call"
            log.warning(text, here, seconds, calls[-1], there)

    def _groups(self) -> Iterable[dist.ProcessGroup | None]:
        if (training := self._training()) is None:
            return ()
        replica = training.replica
        private = (group for each in replica.own_groups for group in (each.within, each.between))
        others = filter(None, (replica.comm.group, replica.within, *replica.parts.groups, *private))
        return {replica.replicas.group or dist.group.WORLD, *others}


def orders_among(group: dist.ProcessGroup | None) -> list[CallOrder]:
    """Returns those of this process's optimizers whose replicas all belong to `group`."""
    return [order for order in [*_orders] if order.is_among(group)]


@atexit.register
def _end_all() -> None:
    for order in [*_orders]:
        order.end()
