# SPDX-License-Identifier: Apache-2.0
"""One step of one or several optimizers: its collectives, their order, and what all share.

The lists at the end give the phases. A delayed step's call delivers the last step's changes
and hands the gradients over; its tail, from the exchange to the top-k, runs beside the next step.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice, product
from typing import NamedTuple

import torch

from .._comm.collectives import maximum_over, sum_over
from .._comm.communicator import explain_errors
from .._comm.topology import Ranks
from .._engine.parameter_set import Held
from .._model.groups import Settings
from .agreement import StepAgreement
from .drop import VOID, Drop
from .health import Health
from .replica import Replica
from .worker import Job, Worker

Squares = list[tuple[tuple[Ranks, ...], torch.Tensor]]  # squared norms, each with its split


class Request(NamedTuple):
    """One optimizer's share of a step. `resets` counts its parameters reset since the last one."""

    replica: Replica
    settings: Sequence[Settings]
    resets: int
    health: Health


def take_step(
    requests: Sequence[Request], max_norm: float, scale: torch.Tensor | None, flush: bool
) -> None:
    """Collective. All optimizers get one norm and one decision to skip. Only the first needs to
    exist on every pipeline stage. `scale` is GradScaler's. A `flush` has no gradients, sends every
    coordinate, and leaves second optimizers alone."""
    replicas, alone = [request.replica for request in requests], len(requests) == 1
    for replica in replicas:
        _expect_usable(replica, flush, alone)
    _expect_delayed_alike(replicas)
    steps = [_Step(request, max_norm, scale, flush, alone) for request in requests]
    _run(UNDELAYED if steps[0].delay is None else DELAYED, steps)
    for step in steps:
        step.remove_dropped()
    if steps[0].begin_again():
        again = _Step(requests[0], max_norm, scale, flush, alone)
        _run(DELAYED if replicas[0].delays() else UNDELAYED, [again])
    for replica in replicas:
        replica.edits.after_step()
    replicas[0].end_call()


def _expect_usable(replica: Replica, flush: bool, alone: bool) -> None:
    """Refuses tensors that are not in memory, before any optimizer of the step has changed."""
    for parameter_set in replica.parameter_sets:
        parameter_set.table.expect_unchanged()
        if replica.queue is not None or not alone:  # else collect() comes first, and checks them
            parameter_set.table.expect_gradients()
    if not flush:
        replica.local.expect_unchanged()
        replica.audit.expect_buffers()
        for second in replica.second:
            second.expect_usable()


def _expect_delayed_alike(replicas: Sequence[Replica]) -> None:
    if len({replica.delays() for replica in replicas}) > 1:
        raise RuntimeError(
            "scape: the delay has begun for only some of the optimizers of also_steps; load "
            "states of the same step into all of them"
        )


def _held(used: torch.Tensor, moves: torch.Tensor) -> Held:
    """Finds the parameters that move on no rank. Waits for the device."""
    still = [i for i, flag in enumerate(moves.tolist()) if not flag]
    frozen = [i for i, flag in zip(still, used[still].tolist()) if not flag] if still else []
    return Held(frozen, still)


class _Step:
    """One optimizer's part of a step. Its phases are collective, and hand on their results here.

    Attributes:
        delay: the replica's, if this step is delayed.
        shares: false if the only engine's norm and skip flag are those of the whole model.
    """

    def __init__(
        self,
        request: Request,
        max_norm: float,
        scale: torch.Tensor | None,
        flush: bool,
        alone: bool,
    ) -> None:
        self.replica, self._settings, self._resets = request[:3]
        self._health = request.health
        self.max_norm, self._scale, self.flush, self._alone = max_norm, scale, flush, alone
        replica = self.replica
        self._sets, self._queue = replica.parameter_sets, replica.queue
        self._drop: Drop | None = replica.drop
        self.engines = [parameter_set.engine for parameter_set in self._sets]
        self.delay = delay = replica.delay if replica.delays() else None
        self.parts = delay.groups.parts if delay else replica.step_parts
        self._within = delay.groups.replicas.within if delay else replica.within
        others = replica.local.parameters or replica.parts.groups or self._within
        self.shares = bool(others or len(self._sets) > 1 or not alone)
        self._others = [] if flush else replica.second
        self._squares: Squares = []  # of the gradients that no engine has
        self._wait_until_sent: Job = lambda: None

    def collect(self) -> None:
        """Brings in and audits the gradients, and delivers the last step if it was delayed."""
        replica = self.replica
        if self.flush:
            replica.notice_edits(is_last=replica.in_flight)
            replica.deliver()
        if self._queue is None:
            used = [has for parameter_set in self._sets for has in parameter_set.collect()]
            gradients = [g for parameter_set in self._sets for g in parameter_set.gradients]
        else:
            replica.begin(self._settings, self.max_norm, self._scale)
            self._announce_flush()
            used, gradients = self._queue.finish(self._scale)
        self._used, replica.replicas.received = used, 0
        may_wait = replica.audit.is_next_due() or not replica.comm.memory.is_cuda
        if not self.flush:
            has_gradient = any(used) or bool(self._drop or replica.local.with_gradient())
            replica.audit.before_step(gradients, has_gradient)
        replica.notice_edits()
        if may_wait:
            replica.edits.warn()
        replica.edits.before_step(replica.calls)
        replica.deliver()
        if not self.flush:
            self._health.examine(replica, gradients)
        for engine in self.engines:
            engine.set_max_norm(self.max_norm)

    def average_dense(self) -> None:
        """Averages the gradients of second optimizers, if they count for the norm or the skip."""
        needed = self.max_norm > 0 or self._scale is not None
        self._second = [s for s in self._others if s.join_step(needed)]
        self.shares |= bool(self._second)
        if 0 < self.max_norm < math.inf and len(self._second) < len(self._others):
            self.replica.audit.warn(
                "max_grad_norm does not clip the second optimizer's gradients, because its step "
                "comes first; call scape's first"
            )

    def start_agreement(self) -> None:
        """Tells the other ranks this one's hyperparameters, and which parameters have gradients."""
        replica, scalars = self.replica, (self.max_norm, self._resets)
        running = [self.flush or group.lr > 0 for group in self._settings]
        moves = [
            p.placeholder or ((has or (p.listed and p.tensor.requires_grad)) and running[p.group])
            for p, has in zip((p for each in self._sets for p in each.parameters), self._used)
        ]
        device, request = replica.comm.memory.device, replica.change_request()
        votes = [] if self._queue is None else self._queue.votes(self._alone)
        agreement = StepAgreement(
            self._used, moves, scalars, self._settings, device, request, drop_votes=votes
        )
        self._health.request_change(replica, agreement.change_request)
        if self.delay is not None:
            self.delay.start_maximum(agreement.message)
        else:  # with buckets the densities are compared already, so it can travel with the norm
            replica.start_maximum(agreement.message, defer=self._queue is not None)
        self._started = replica.delay.take_started() if replica.delay else {}
        replica.comm.received += sum(comm.received for comm in self._started)
        sizes = [len(parameter_set.parameters) for parameter_set in self._sets]
        self._agreement, self._used_anywhere = agreement, agreement.used.split(sizes)
        # If all move here, none is still, and the host need not wait for the flags.
        self._held: list[Callable[[], Held]] = [
            Held if all(moves) else partial(_held, has, moving)
            for has, moving in zip(self._used_anywhere, agreement.moves.split(sizes))
        ]

    def check(self) -> None:
        """Gives the engines their arguments and tensors, which they check for Inf and NaN."""
        if self._queue is None:
            self._follow_densities()
            self._announce_flush()
        else:
            self._queue.in_step = False
        if (tables := self.replica.audit.tables).begin_step(self._sets):
            self._wait_for_agreement()  # two groups must not run at once
            tables.equalize()
        for parameter_set in self._sets:
            parameter_set.set_arguments(self._settings, self._scale)
            parameter_set.check(may_send=not self.shares)

    def receive(self) -> None:
        """Waits for all that tells whether to skip. With buckets, that includes their sums."""
        for parameter_set in () if self._queue is None else self._sets:
            parameter_set.reduce()
        self._wait_for_agreement()
        self._skip_if_void()
        self.replica.note_agreement(self._agreement)
        self._skip_if_damaged()
        self._squares = [item for s in self._second for item in s.squares(self._scale).items()]
        if self.replica.local.parameters:
            self._squares.append(((), self.replica.local.square(self._scale)))

    def reduce(self) -> None:
        """Without buckets, the sparse reduce-scatter follows the decision to skip."""
        for second in self._others:
            second.note_step(self.engines[0].nonfinite)
        for parameter_set in self._sets if self._queue is None else ():
            parameter_set.reduce()

    def count_call(self) -> None:
        self.replica.calls += 1

    def count_used(self) -> None:
        """The step counts only for the parameters that have a gradient on some rank."""
        used_here = iter(self._used)
        for parameter_set, used in zip(self._sets, self._used_anywhere):
            parameter_set.count_step(used, [*islice(used_here, len(used))])

    def update(self) -> None:
        """Updates the shards, applies all ranks' changes, and starts the next masks' top-k."""
        replica = self.replica
        if self._squares:
            self._step_dense()
        for parameter_set, held in zip(self._sets, self._held):
            parameter_set.update(held(), wait_for_masks=not replica.overlap_masks)
        if replica.delay is not None:
            replica.delay.note_undelayed(self.engines[0].outcome(), replica.replicas.received)
        if self._queue is not None:
            self._queue.select(wait_for_masks=not replica.overlap_masks)

    def hand_over(self, worker: Worker) -> bool:
        """Starts the exchange of a delayed step, whose tail `worker` will run. Returns whether the
        model may go on before that has ended."""
        delay = self.delay
        assert delay is not None
        delay.worker, delay.agreement, delay.has_arrived = worker, self._agreement, False
        delay.note_delayed(self.replica.replicas.received, self.replica.calls)
        memory = (t for s in self._sets for t in (s.comm.memory, *s.comm.stagings))
        worker.share(*self._started.values(), delay.sent, *memory)
        with explain_errors():
            have_copies = [s.hand_over(held) for s, held in zip(self._sets, self._held)]
        if self._queue is not None:
            self._wait_until_sent = self._queue.send_delayed()
        return all(have_copies)

    def release(self) -> None:
        """Ends the call of a delayed step."""
        for parameter_set in self._sets:
            parameter_set.release_tensors()
        if self.flush:
            self.replica.deliver()

    def receive_delayed(self) -> None:
        self._wait_until_sent()
        self._wait_for_agreement()
        if self._within is not None:
            maximum_over(self._within, self._agreement.message)
        for engine in self.engines:
            engine.core.reduce_delayed(engine.stream())
        self._skip_if_void()
        self._skip_if_damaged()

    def update_delayed(self) -> None:
        """Updates the shards, and gathers the changes that Replica.deliver() will apply."""
        assert self.delay is not None
        for engine in self.engines:
            engine.core.update_delayed(engine.stream())
        self.delay.sent.copy_(self.engines[0].outcome())
        self.delay.has_arrived = True
        if self._queue is not None:
            self._queue.end_step()

    def remove_dropped(self) -> None:
        """After a void exchange, which has returned its sums to the owners' residuals."""
        if (drop := self._drop) is None or (queue := self._queue) is None:
            return
        drop.is_repeated = bool(drop.copies) and self._agreement.drop_votes.tolist() == [1, 0]
        if drop.is_void or drop.is_repeated:
            self.replica.settle("step()")
            if drop.is_repeated:  # the other ranks may have dropped other parameters' gradients
                drop.cleared = {*range(len(queue.parameters))}
            queue.clear_residuals(drop.cleared)
        if not drop.is_repeated:
            drop.copies.clear()

    def begin_again(self) -> bool:
        """Begins a second exchange, if the ranks have agreed on one."""
        if self._drop is None or self._queue is None or not self._drop.is_repeated:
            return False
        self.replica.begin(self._settings, self.max_norm, self._queue.scale)
        self._queue.add_copies(self._drop)
        return True

    def nonfinite(self) -> torch.Tensor:
        """Nonzero if an engine of this stage skips, or if a norm outside them is not finite."""
        first, *flags = (engine.nonfinite for engine in self.engines)
        total = first.clone()
        for other in [*flags, *(~square.isfinite() for _, square in self._squares)]:
            total += other
        for is_intact in self._seals():
            if self.replica.comm.checks_waits:
                self.replica.comm.expect_intact(is_intact)
            else:
                total.masked_fill_(~is_intact, 1)
        self._sum_within_node(total)
        self.parts.add_within_stage(total)
        return total

    def squared_norm(self) -> torch.Tensor:
        """This stage's term of the whole model's. The stages that share a tensor count it once."""
        if self._queue is None and self.delay is None:  # else nonfinite() has seen them
            for is_intact in self._seals():
                self.replica.comm.expect_intact(is_intact)
        own: Squares = []
        for parameter_set in self._sets:
            square = parameter_set.engine.squared_norm
            self._sum_within_node(square)
            tied = parameter_set.tied
            own.append((parameter_set.split, square if tied is None else square / tied.size()))
        splits, squares = zip(*own, *self._squares)
        return self.parts.squared_norm(squares, splits)

    def _skip_if_damaged(self) -> None:
        request = self._agreement.change_request
        self._health.skip_if_damaged(self.engines[0].nonfinite, request)

    def _seals(self) -> list[torch.Tensor]:
        """An engine with a broken seal stops by itself, but its sums must not reach others."""
        return [engine.is_intact() for engine in self.engines] if self.replica.comm.seals else []

    def _skip_if_void(self) -> None:
        votes = self._agreement.drop_votes
        for engine in self.engines if len(votes) else ():
            engine.nonfinite.add_(votes[:1], alpha=VOID)

    def _wait_for_agreement(self) -> None:
        if self._queue is not None and self.replica.delay is None:
            self._queue.wait_for_densities()
        for comm in *self._started, self.replica.comm:
            comm.wait()

    def _sum_within_node(self, values: torch.Tensor) -> None:
        if self._within is not None:
            sum_over(self._within, values)

    def _announce_flush(self) -> None:
        """Call it after a change of densities, which replaces the engines' cores."""
        if self.flush:
            self.replica.settle()
            for parameter_set in self._sets:
                parameter_set.engine.core.flush_next(parameter_set.engine.stream())

    def _follow_densities(self) -> None:
        """Densities decide the sizes of messages, so they change only if all ranks agree."""
        changed = [b for b in self._sets if b.has_other_densities(self._settings)]
        if changed:
            self._wait_for_agreement()
            if self._agreement.densities_agree():
                for parameter_set in changed:
                    parameter_set.engine.set_spans(parameter_set.spans(self._settings))

    def _step_dense(self) -> None:
        """Clips the gradients that no engine has, and updates the rank-local parameters."""
        replica, scale, factor = self.replica, self._scale, None
        if self.max_norm > 0:
            factor = (self.max_norm / replica.gradient_norm()).clamp(max=1).nan_to_num(1)
            for s in self._second:
                s.scale(factor)
        if scale is not None:
            factor = scale.reciprocal() if factor is None else factor / scale
        replica.local.step(self._settings, factor, replica.parameter_sets[0].engine.nonfinite)


Phase = Callable[[Sequence[_Step]], None]


def _run(phases: Sequence[Phase], steps: Sequence[_Step]) -> None:
    for phase in phases:
        phase(steps)


def _each(*methods: Callable[[_Step], None]) -> Phase:
    """One optimizer runs all `methods` before the next does, so that their groups take turns."""

    def phase(steps: Sequence[_Step]) -> None:
        for step, method in product(steps, methods):
            method(step)

    return phase


def _total(steps: Sequence[_Step], term: Callable[[_Step], torch.Tensor]) -> torch.Tensor:
    """The sum over all optimizers and pipeline stages."""
    first, *others = map(term, steps)
    steps[0].parts.add_over_stages(total := sum(others, first))
    return total


def _share_skip_flag(steps: Sequence[_Step]) -> None:
    if steps[0].shares:
        total = _total(steps, _Step.nonfinite)
        for engine in (engine for step in steps for engine in step.engines):
            engine.nonfinite.copy_(total)


def _share_norm(steps: Sequence[_Step]) -> None:
    if steps[0].shares and steps[0].max_norm > 0:
        total = _total(steps, _Step.squared_norm)
        for engine in (engine for step in steps for engine in step.engines):
            engine.squared_norm.copy_(total)


def _start_tail(steps: Sequence[_Step]) -> None:
    assert steps[0].delay is not None
    worker = steps[0].delay.worker
    have_copies = [step.hand_over(worker) for step in steps]
    worker.submit(partial(_run_tail, steps))
    if not all(have_copies):
        worker.wait()


def _run_tail(steps: Sequence[_Step]) -> None:
    with explain_errors():
        _run(TAIL, steps)


UNDELAYED = (
    _each(_Step.collect, _Step.average_dense, _Step.start_agreement, _Step.check, _Step.receive),
    _each(_Step.count_call),
    _share_skip_flag,
    _each(_Step.reduce, _Step.count_used),
    _share_norm,
    _each(_Step.update),
)
DELAYED = (
    _each(_Step.collect, _Step.start_agreement, _Step.check),
    _each(_Step.count_call),
    _start_tail,
    _each(_Step.release),
)
TAIL = (
    _each(_Step.receive_delayed),
    _share_skip_flag,
    _each(_Step.count_used),
    _share_norm,
    _each(_Step.update_delayed),
)
