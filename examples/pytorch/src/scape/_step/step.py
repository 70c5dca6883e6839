# SPDX-License-Identifier: Apache-2.0
"""One step of one or several optimizers: its collectives, their order, and what all share.

A delayed step has the same phases. Its call delivers the last step's changes and hands the
gradients over; its tail, from the exchange to the top-k, runs beside the next step.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate
from typing import NamedTuple

import torch

from .._comm.collectives import maximum_over, sum_over
from .._comm.communicator import explain_errors
from .._comm.topology import Ranks
from .._engine.parameter_set import Held
from .._model.groups import Settings
from .agreement import StepAgreement, differing
from .replica import Replica
from .worker import Job, Worker

Squares = list[tuple[tuple[Ranks, ...], torch.Tensor]]  # squared norms, each with its split


class Request(NamedTuple):
    """One optimizer's share of a step. `resets` counts its parameters reset since the last one."""

    replica: Replica
    settings: Sequence[Settings]
    resets: int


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
    steps = [_Step(*request, max_norm, scale, flush, alone) for request in requests]
    for replica in replicas:
        replica.calls += 1
    if (delay := steps[0].delay) is None:
        _finish(steps, max_norm)
        replicas[0].end_call()
        return
    have_copies = [step.hand_over(delay.worker) for step in steps]
    delay.worker.submit(partial(_run_tail, steps, max_norm))
    if not all(have_copies):
        delay.worker.wait()
    for replica in replicas:
        for parameter_set in replica.parameter_sets:
            parameter_set.release_tensors()
        if flush:
            replica.deliver()
    replicas[0].end_call()


def _run_tail(steps: Sequence[_Step], max_norm: float) -> None:
    with explain_errors():
        for step in steps:
            step.receive()
        _finish(steps, max_norm)


def _finish(steps: Sequence[_Step], max_norm: float) -> None:
    parts, shares = steps[0].parts, steps[0].shares
    engines = [engine for step in steps for engine in step.engines]

    def share(terms: Sequence[torch.Tensor], targets: Sequence[torch.Tensor]) -> None:
        total = sum(terms[1:], terms[0])
        parts.add_over_stages(total)
        for target in targets:
            target.copy_(total)

    if shares:
        share([step.nonfinite() for step in steps], [engine.nonfinite for engine in engines])
    for step in steps:
        step.reduce()
    if shares and max_norm > 0:
        share([step.squared_norm() for step in steps], [engine.squared_norm for engine in engines])
    for step in steps:
        step.update()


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
    """From the ranks' flags. Waits for the device."""
    still = [i for i, flag in enumerate(moves.tolist()) if not flag]
    frozen = [i for i, flag in zip(still, used[still].tolist()) if not flag] if still else []
    return Held(frozen, still)


class _Step:
    """The constructor brings in and checks the gradients. All methods are collective.

    Attributes:
        delay: the replica's, if this step is delayed.
        shares: false if the only engine's norm and skip flag are those of the whole model.
    """

    def __init__(
        self,
        replica: Replica,
        settings: Sequence[Settings],
        resets: int,
        max_norm: float,
        scale: torch.Tensor | None,
        flush: bool,
        alone: bool,
    ) -> None:
        self._replica, self._settings, self._max_norm, self._scale = (
            replica,
            settings,
            max_norm,
            scale,
        )
        parameter_sets, queue = replica.parameter_sets, replica.queue
        self._flush, self._others = flush, [] if flush else replica.second
        self._used = self._collect()
        self.engines = [parameter_set.engine for parameter_set in parameter_sets]
        self.delay = delay = replica.delay if replica.delays() else None
        self.parts = delay.groups.parts if delay else replica.step_parts
        self._within = delay.groups.replicas.within if delay else replica.within
        self._second = [s for s in self._others if s.join_step(max_norm > 0 or scale is not None)]
        if 0 < max_norm < math.inf and len(self._second) < len(self._others):
            replica.audit.warn(
                "max_grad_norm does not clip the second optimizer's gradients, because its step "
                "comes first; call scape's first"
            )
        running = [flush or group.lr > 0 for group in settings]
        moves = [
            p.placeholder or ((has or (p.listed and p.tensor.requires_grad)) and running[p.group])
            for p, has in zip(
                (p for parameter_set in parameter_sets for p in parameter_set.parameters),
                self._used,
            )
        ]
        others = self._second or replica.local.parameters or replica.parts.groups
        self.shares = bool(others or self._within or len(parameter_sets) > 1 or not alone)
        self._agreement = agreement = StepAgreement(
            self._used,
            moves,
            (max_norm, resets),
            settings,
            replica.comm.memory.device,
            replica.change_request(),
        )
        if delay is not None:
            delay.start_maximum(agreement.message)
        else:  # with buckets the densities are compared already, so it can travel with the norm
            replica.start_maximum(agreement.message, defer=queue is not None)
        self._started = replica.delay.take_started() if replica.delay else {}
        replica.comm.received += sum(comm.received for comm in self._started)
        if queue is None:
            self._follow_densities(agreement)
            self._announce_flush()
        else:
            queue.in_step = False
        for parameter_set in parameter_sets:
            parameter_set.set_arguments(settings, scale)
            parameter_set.check(may_send=not self.shares)
            if queue is not None and delay is None:
                parameter_set.reduce()  # with buckets, only this tells whether the step is skipped
        if delay is None:
            self._wait_for_agreement()  # a rank alone did not
            replica.note_agreement(agreement)

        self._squares: Squares = [item for s in self._second for item in s.squares(scale).items()]
        if replica.local.parameters:
            self._squares.append(((), replica.local.square(scale)))
        sizes = [len(parameter_set.parameters) for parameter_set in parameter_sets]
        self._flags = list(
            zip(parameter_sets, agreement.used.split(sizes), agreement.moves.split(sizes))
        )
        # If all move here, none is still, and the host need not wait for the flags.
        self._held: list[Callable[[], Held]] = [
            Held if all(moves) else partial(_held, has, moving) for _, has, moving in self._flags
        ]
        self._wait_until_sent: Job = lambda: None

    def hand_over(self, worker: Worker) -> bool:
        """Starts the exchange of a delayed step, whose tail `worker` will run. Returns whether the
        model may go on before that has ended."""
        replica, delay = self._replica, self.delay
        assert delay is not None
        delay.worker, delay.agreement, delay.has_arrived = worker, self._agreement, False
        delay.note_delayed(replica.replicas.received)
        memory = (t for s in replica.parameter_sets for t in (s.comm.memory, s.comm.staging))
        worker.share(*self._started.values(), delay.sent, *memory)
        with explain_errors():
            have_copies = [s.hand_over(held) for s, held in zip(replica.parameter_sets, self._held)]
        if replica.queue is not None:
            self._wait_until_sent = replica.queue.send_delayed()
        return all(have_copies)

    def receive(self) -> None:
        """Begins the tail."""
        self._wait_until_sent()
        self._wait_for_agreement()
        if self._within is not None:
            maximum_over(self._within, self._agreement.message)
        for engine in self.engines:
            engine.core.reduce_delayed(engine.stream())

    def nonfinite(self) -> torch.Tensor:
        """Nonzero if a bucket of this stage skips, or if a norm outside them is not finite."""
        first, *flags = (
            parameter_set.engine.nonfinite for parameter_set in self._replica.parameter_sets
        )
        total = first.clone()
        for other in [*flags, *(~square.isfinite() for _, square in self._squares)]:
            total += other
        for is_intact in self._seals():
            if self._replica.comm.checks_waits:
                self._replica.comm.expect_intact(is_intact)
            else:
                total.masked_fill_(~is_intact, 1)
        self._sum_within_node(total)
        self.parts.add_within_stage(total)
        return total

    def reduce(self) -> None:
        """Call it once the engines' skip flags are final."""
        replica = self._replica
        for s in self._others:
            s.note_step(replica.parameter_sets[0].engine.nonfinite)
        firsts = accumulate(
            [0, *(len(parameter_set.parameters) for parameter_set in replica.parameter_sets)]
        )
        for (parameter_set, has, _), first in zip(self._flags, firsts):
            if replica.queue is None and self.delay is None:
                parameter_set.reduce()
            parameter_set.count_step(has, self._used[first : first + len(has)])

    def squared_norm(self) -> torch.Tensor:
        """This stage's term of the whole model's. The stages that share a tensor count it once."""
        if self._replica.queue is None and self.delay is None:  # else nonfinite() has seen them
            for is_intact in self._seals():
                self._replica.comm.expect_intact(is_intact)
        own: Squares = []
        for parameter_set in self._replica.parameter_sets:
            square = parameter_set.engine.squared_norm
            self._sum_within_node(square)
            own.append(
                (
                    parameter_set.split,
                    square if parameter_set.tied is None else square / parameter_set.tied.size(),
                )
            )
        splits, squares = zip(*own, *self._squares)
        return self.parts.squared_norm(squares, splits)

    def update(self) -> None:
        replica = self._replica
        if self.delay is not None:
            for engine in self.engines:
                engine.core.update_delayed(engine.stream())
            self.delay.sent.copy_(self.engines[0].outcome())
            self.delay.has_arrived = True
            if replica.queue is not None:
                replica.queue.end_step()
            return
        if self._squares:
            self._step_dense()
        for parameter_set, held in zip(replica.parameter_sets, self._held):
            parameter_set.update(held(), wait_for_masks=not replica.overlap_masks)
        if replica.delay is not None:
            replica.delay.note_undelayed(self.engines[0].outcome(), replica.replicas.received)
        if replica.queue is not None:
            replica.queue.select(wait_for_masks=not replica.overlap_masks)

    def _seals(self) -> list[torch.Tensor]:
        """An engine with a broken one stops by itself, but its sums must not reach others."""
        return [engine.is_intact() for engine in self.engines] if self._replica.comm.seals else []

    def _wait_for_agreement(self) -> None:
        if self._replica.queue is not None and self._replica.delay is None:
            self._replica.queue.wait_for_densities()
        for comm in *self._started, self._replica.comm:
            comm.wait()

    def _sum_within_node(self, values: torch.Tensor) -> None:
        if self._within is not None:
            sum_over(self._within, values)

    def _collect(self) -> list[bool]:
        """Brings in and audits the gradients, and delivers the last step. Returns which parameters
        have a gradient."""
        replica = self._replica
        if self._flush:
            replica.deliver()
        if replica.queue is None:
            used = [
                has for parameter_set in replica.parameter_sets for has in parameter_set.collect()
            ]
            gradients = [
                g for parameter_set in replica.parameter_sets for g in parameter_set.gradients
            ]
        else:
            replica.begin(self._settings, self._max_norm, self._scale)
            self._announce_flush()
            used, gradients = replica.queue.finish(self._scale)
        replica.replicas.received = 0
        if not self._flush:
            replica.audit.before_step(gradients, any(used) or bool(replica.local.with_gradient()))
        replica.deliver()
        for parameter_set in replica.parameter_sets:
            parameter_set.engine.set_max_norm(self._max_norm)
        return used

    def _announce_flush(self) -> None:
        """Call it after a change of densities, which replaces the engines."""
        if self._flush:
            self._replica.settle()
            for parameter_set in self._replica.parameter_sets:
                parameter_set.engine.core.flush_next(parameter_set.engine.stream())

    def _follow_densities(self, agreement: StepAgreement) -> None:
        """Densities decide the sizes of messages, so they change only if all ranks agree."""
        changed = [b for b in self._replica.parameter_sets if b.has_other_densities(self._settings)]
        if changed:
            self._wait_for_agreement()
            if all(option != "density" for option, _ in differing(agreement.differences())):
                for parameter_set in changed:
                    parameter_set.engine.set_spans(parameter_set.spans(self._settings))

    def _step_dense(self) -> None:
        """Clips the gradients that are in no bucket, and updates the rank-local parameters."""
        replica, scale, factor = self._replica, self._scale, None
        if self._max_norm > 0:
            factor = (self._max_norm / replica.gradient_norm()).clamp(max=1).nan_to_num(1)
            for s in self._second:
                s.scale(factor)
        if scale is not None:
            factor = scale.reciprocal() if factor is None else factor / scale
        replica.local.step(self._settings, factor, replica.parameter_sets[0].engine.nonfinite)
