# SPDX-License-Identifier: Apache-2.0
"""Lets an optimizer take part in torch's Join, for ranks with unequally many batches.

A rank that has run out takes each step without gradients, since it owns a shard. Its script misses
those steps, so its scheduler stays behind. The ranks therefore gather their hyperparameters before
each step, and use those of the active rank that has missed the fewest steps. A rank that has missed
none does not wait for that message. Schedulers that Join was given catch up at its end.
"""

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from itertools import islice

import torch
from torch.distributed.algorithms.join import Join
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from .._comm.communicator import Communicator
from .._comm.failures import guarded, is_peer_lost
from .._comm.waits import expect_working
from .._engine.upload import upload
from .._model.groups import Settings
from .._step.division import Shares
from .._step.gradient_queue import free_gradient, get_gradient
from .._step.replica import Replica
from .._step.step import Request
from .._torch import internals


class Attendance:
    """One rank's record of the steps under Join. It lasts until a change of ranks, because a
    Join does not announce that it is entered again, and schedulers may stay apart after it.

    Attributes:
        divides_by_all: Join's divide_by_initial_world_size.
        shares: which ranks were active in the step before the last one, the latest that all know.
        termination: the error of throw_on_early_termination, until it is raised. That waits for the
            end of a backward pass, because FSDP2 does not recover from an interrupted one.
    """

    def __init__(self, replicas: Communicator) -> None:
        self._comm = Communicator(replicas.group, replicas.carrier)
        self._stream = torch.cuda.Stream(replicas.carrier) if replicas.nccl else None
        self.divides_by_all, self.shares = True, Shares()
        self._missed, self._has_run_out, self._has_notified = 0, False, False
        self.termination: RuntimeError | None = None
        self._unread: Callable[[], torch.Tensor] | None = None
        self._rows: list[list[float]] = []

    def notify(self, optimizer: torch.optim.Optimizer) -> None:
        """Tells the ranks that have run out of the next step, before any of it is sent."""
        if not (self._has_notified or self._has_run_out):
            self._notify(optimizer)
            self._has_notified = self.termination is None

    def ask_before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """With throw_on_early_termination, finds out whether a rank has run out. It is then
        collective, and otherwise does nothing."""
        if internals.join_throws(optimizer):
            self._notify(optimizer)

    def raise_termination(self, optimizer: torch.optim.Optimizer) -> None:
        """Raises the error of throw_on_early_termination, if there is one."""
        if (error := self.termination) is None:
            return
        self.termination = None
        # DDP throws in the forward pass, so its scripts expect no gradients of this batch.
        for p in (p for group in optimizer.param_groups for p in group["params"]):
            free_gradient(p)
        raise error

    def _notify(self, optimizer: torch.optim.Optimizer) -> None:
        if self.termination is not None:
            return
        try:
            expect_working(self._comm.group, self._comm.carrier)
            Join.notify_join_context(optimizer)
        except RuntimeError as error:
            if is_peer_lost(error):
                with guarded(self._comm.group):
                    raise
            if not internals.join_throws(optimizer):
                raise
            self.termination = error

    def follow(self, requests: Sequence[Request], max_norm: float) -> tuple[list[Request], float]:
        """Collective. Returns the step's requests and clipping limit with the leading rank's
        hyperparameters. Call notify() first."""
        self._has_notified = False
        if rows := self._read():
            self.shares = Shares(tuple(int(not row[0]) for row in rows))
        self._missed += self._has_run_out
        values = (x for request in requests for group in request.settings for x in group)
        own = array("d", [self._has_run_out, self._missed, max_norm, *values])
        self._unread = self._comm.start_gather(
            upload(bytearray(own), torch.float64, self._comm.carrier)
        )
        if not self._missed and self.divides_by_all:
            return [*requests], max_norm

        rows = self._read()
        if not self.divides_by_all:
            active = sum(not row[0] for row in rows) / len(rows)
            for replica in (each.replica for each in requests if not each.replica.shares.total):
                replica.set_shares(replica.shares._replace(divisor=active))
        _, _, max_norm, *leading = min(rows, key=lambda row: row[:2])
        groups = _groups_of(leading)
        return [r._replace(settings=[*islice(groups, len(r.settings))]) for r in requests], max_norm

    @contextmanager
    def absent(self, tensors: Sequence[torch.Tensor]) -> Iterator[None]:
        """Surrounds a step that this rank's script does not take. It hides the gradients that the
        script has left in `tensors`, and puts them back afterwards."""
        left = [(t, gradient) for t in tensors if (gradient := get_gradient(t)) is not None]
        for tensor, _ in left:
            free_gradient(tensor)
        self._has_run_out = True
        try:
            yield
        finally:
            self._has_run_out = False
            for tensor, gradient in left:
                tensor.grad = gradient

    def end(self, replicas: Sequence[Replica], schedulers: Sequence[LRScheduler]) -> bool:
        """Collective. Ends a Join, and steps the schedulers as far as any rank's has got. Returns
        whether some rank has delivered the last step, as all then have to."""
        are_apart = len({tuple(row[3:]) for row in self._read()}) > 1
        # A resumed run begins with equal shares too, so it keeps this run's bits.
        self.shares, self._rows = Shares(), []
        for replica in replicas:
            replica.set_shares(self.shares)
        own = [not replicas[0].in_flight, *(int(each.last_epoch) for each in schedulers)]
        is_delivered, *furthest = map(max, zip(*self._comm.gather_objects(own)))
        for scheduler, position in zip(schedulers, furthest):
            for _ in range(position - scheduler.last_epoch):
                scheduler.step()
        if schedulers:
            self._missed = 0
        elif are_apart:
            replicas[0].audit.warn(
                "under Join, the schedulers of some ranks have missed steps. All ranks follow the "
                "furthest one, but a checkpoint may save another; pass scheduler= to Join"
            )
        return bool(is_delivered)

    def _read(self) -> list[list[float]]:
        """Waits for the last message, and returns it. On a GPU it waits for no later work."""
        if (unread := self._unread) is not None:
            self._unread = None
            with torch.cuda.stream(self._stream) if self._stream else nullcontext():
                self._rows = unread().tolist()
        return self._rows


def _groups_of(values: Sequence[float]) -> Iterator[Settings]:
    for first in range(0, len(values), len(Settings._fields)):
        *numbers, maximize, damping = values[first : first + len(Settings._fields)]
        lr, weight_decay, beta1, beta2, eps, density = numbers
        yield Settings(lr, weight_decay, beta1, beta2, eps, density, bool(maximize), bool(damping))


def schedulers_of(given: object) -> list[LRScheduler]:
    """Returns Join's argument `scheduler` as a list, or raises TypeError."""
    schedulers = [] if given is None else [*given] if isinstance(given, Iterable) else [given]
    for each in schedulers:
        if not can_catch_up(each):
            raise TypeError(
                f"scape: Join's scheduler is a {type(each).__name__}, expected one with last_epoch "
                "whose step() needs no argument; for a ChainedScheduler, pass its schedulers"
            )
    return schedulers


def can_catch_up(scheduler: object) -> bool:
    return hasattr(scheduler, "last_epoch") and not isinstance(scheduler, ReduceLROnPlateau)
