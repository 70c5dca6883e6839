# SPDX-License-Identifier: Apache-2.0
"""Runs one step of one or several optimizers, and fixes the order of its collectives.

The tuples at the end of this file list the phases. With a delay, step() applies the previous weight
update and hands over the new gradients. The rest of the step, from the exchange to the top-k, is
called its "tail", and runs concurrently with the next training step.
"""

from __future__ import annotations

import math
import zlib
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
from .._torch.profiling import named
from .._watch.agreement import StepAgreement
from .health import Health
from .replica import Replica
from .stop import has_had_sigterm
from .worker import Job, Worker

# Squared gradient norms, each with the groups of ranks that its tensors are sharded over.
Squares = list[tuple[tuple[Ranks, ...], torch.Tensor]]


class Request(NamedTuple):
    """One optimizer's inputs to a step. `resets` is the number of parameters whose state the script
    has reset since the last step."""

    replica: Replica
    settings: Sequence[Settings]
    resets: int
    health: Health


def take_step(
    requests: Sequence[Request],
    max_norm: float,
    scale: torch.Tensor | None,
    flush: bool,
    waits: bool = False,
    overflow: torch.Tensor | None = None,
) -> None:
    """Collective. Steps all optimizers with one gradient norm and one decision to skip.

    Only the first optimizer must exist on every pipeline stage. `scale` is the loss scale. A
    `flush` takes no gradients, sends every coordinate of the error-feedback residual, and ignores
    the optimizers of average_gradients(). A delayed step that is a flush or `waits` applies its own
    weight update. If the flag `overflow` is set, no gradient enters the residual.
    """
    replicas, alone = [request.replica for request in requests], len(requests) == 1
    for replica in replicas:
        _expect_usable(replica, flush, alone)
    steps = [_Step(request, max_norm, scale, overflow, flush, alone) for request in requests]
    _run(UNDELAYED if steps[0].delay is None else DELAYED, steps)
    for replica in replicas if flush or waits else ():
        replica.deliver()
    for replica in replicas:
        replica.edits.after_step()
        replica.end_shares()
        replica.pauses.note_step()
    replicas[0].end_call()


def _expect_usable(replica: Replica, flush: bool, alone: bool) -> None:
    """Raises if a tensor that the step needs is not in memory, before any state has changed."""
    for parameter_set in replica.parameter_sets:
        parameter_set.table.expect_unchanged()
        # In the other case, collect() checks the gradients before any state changes.
        if replica.queue is not None or not alone:
            parameter_set.table.expect_gradients()
    if not flush:
        replica.local.expect_unchanged()
        replica.audit.expect_buffers()
        for second in replica.second:
            second.expect_usable()


def _held(used: torch.Tensor, moves: torch.Tensor) -> Held:
    """Finds the parameters that are frozen or have a zero learning rate on all ranks. Waits for the
    device."""
    still = [i for i, flag in enumerate(moves.tolist()) if not flag]
    frozen = [i for i, flag in zip(still, used[still].tolist()) if not flag] if still else []
    return Held(frozen, still)


class _Step:
    """One optimizer's part of a step. The methods are the step's collective phases, which pass
    their results to each other through this object.

    Attributes:
        delay: the replica's Delay if this step is delayed, otherwise None.
        combines: whether the norm and the skip flag must be combined across engines, optimizers or
            model-parallel ranks.
    """

    def __init__(
        self,
        request: Request,
        max_norm: float,
        scale: torch.Tensor | None,
        overflow: torch.Tensor | None,
        flush: bool,
        alone: bool,
    ) -> None:
        self.replica, self._settings, self._resets = request[:3]
        self._health = request.health
        self.max_norm, self._scale, self.flush, self._alone = max_norm, scale, flush, alone
        replica = self.replica
        self._sets, self._queue = replica.parameter_sets, replica.queue
        self._overflow = overflow
        self.engines = [parameter_set.engine for parameter_set in self._sets]
        self.delay = delay = replica.delay if replica.delays() else None
        self.parts = delay.groups.parts if delay else replica.step_parts
        self._within = delay.groups.replicas.within if delay else replica.within
        others = replica.local.parameters or replica.parts.groups or self._within
        self.combines = bool(others or len(self._sets) > 1 or not alone)
        self._others = [] if flush else replica.second
        self._division = division = replica.shares
        # The factor by which the gradients of rank-local parameters are too large.
        self._local_scale = scale
        if division.divisor != 1 and replica.local.parameters:
            one = replica.comm.memory.new_ones((), dtype=torch.float32)
            self._local_scale = division.divisor * (one if scale is None else scale)
        # The squared gradient norms of rank-local parameters and second optimizers.
        self._squares: Squares = []
        self._wait_until_sent: Job = lambda: None
        self.link_number = 0

    def collect(self) -> None:
        """Collects and audits the gradients, and applies the previous step's delayed update."""
        replica = self.replica
        if self.flush:
            replica.notice_edits()
            replica.deliver()
        if self._queue is None:
            used = [has for parameter_set in self._sets for has in parameter_set.collect()]
            gradients = [g for parameter_set in self._sets for g in parameter_set.gradients]
        else:
            replica.begin(self._settings, self.max_norm, self._scale, self._overflow)
            self._announce_flush()
            used, gradients = self._queue.finish()
        self._used, replica.replicas.received = used, 0
        may_wait = replica.audit.is_next_due() or not replica.comm.memory.is_cuda
        if not self.flush:
            has_gradient = any(used) or bool(replica.local.with_gradient())
            source = self._division.first_with_work(replica.replicas.size)
            replica.audit.before_step(gradients, has_gradient, source, self._health.is_watched)
        if self.delay is not None and (replica.replicas.received or self._overflow is not None):
            replica.note_meeting()
        replica.notice_edits()
        if may_wait:
            replica.edits.find_constraints()
        replica.edits.before_step(replica.calls)
        replica.deliver()
        if not self.flush:
            self._health.examine(replica, gradients)
        for engine in self.engines:
            engine.set_max_norm(self.max_norm)

    def orthogonalize(self) -> None:
        """Replaces the gradients of Muon's matrices with this rank's updates."""
        if not self.flush:
            self.replica.muon.replace_gradients(self.max_norm, self._scale, self._division)

    def average_dense(self) -> None:
        """Averages the gradients of second optimizers, if they count for the norm or the skip."""
        needed = self.max_norm > 0 or self._scale is not None
        self._second = [s for s in self._others if s.join_step(needed)]
        self.combines |= bool(self._second)
        if 0 < self.max_norm < math.inf and len(self._second) < len(self._others):
            self.replica.audit.warn(
                "max_grad_norm does not clip the second optimizer's gradients, because its step "
                "comes first; call scape's first"
            )

    def start_agreement(self) -> None:
        """Tells the other ranks this one's hyperparameters, and which parameters have gradients."""
        replica, division = self.replica, self._division
        # A float32 holds 24 bits of the division's checksum.
        checksum = zlib.crc32(repr(division.counts).encode()) >> 8 if division.total else 0
        scalars = self.max_norm, self._resets, checksum
        self._number, times = replica.pace.begin_step(replica.replicas.rank, replica.replicas.size)
        running = [self.flush or group.lr > 0 for group in self._settings]
        moves = [
            p.is_stand_in or ((has or (p.listed and p.tensor.requires_grad)) and running[p.group])
            for p, has in zip(replica.synced, self._used)
        ]
        device, request = replica.comm.memory.device, replica.change_request()
        agreement = StepAgreement(
            self._used, moves, scalars, self._settings, device, request, times, [has_had_sigterm()]
        )
        self._vote = self._health.stop_votes.begin_step(self.delay is not None, device)
        # If the health is watched, the periodic audits ask for a repair instead.
        if not (self._health.is_watched or replica.audit.has_run_out):
            agreement.set_weights_hash(replica.edits.weights.hash)
        self._health.request_change(replica, agreement.change_request)
        if self.delay is not None and self._queue is not None and replica.comm.shares_messages:
            replica.comm.any_rank(agreement.message, holds=True)  # It travels with the values.
        elif self.delay is not None:
            self.delay.start_maximum(agreement.message)
        else:
            # With buckets, the densities have been compared already, so this message can be
            # deferred and sent together with the norm.
            replica.start_maximum(agreement.message, defer=self._queue is not None)
        self._started = replica.delay.take_started() if replica.delay else {}
        replica.comm.received += sum(comm.received for comm in self._started)
        sizes = [len(parameter_set.parameters) for parameter_set in self._sets]
        self._agreement, self._used_anywhere = agreement, agreement.used.split(sizes)
        # If this rank updates every parameter, none can be frozen on all ranks, so the host need
        # not wait for the all-reduced flags.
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
            # Collectives of two process groups must not run at the same time.
            self._wait_for_agreement()
            tables.equalize()
        for parameter_set in self._sets:
            parameter_set.set_arguments(self._settings, self._scale, self._overflow)
            parameter_set.check(may_send=not self.combines)

    def receive(self) -> None:
        """Waits for everything that decides whether to skip the step. With buckets, this includes
        the reduced gradients."""
        for engine in () if self._queue is None else self.engines:
            engine.core.reduce(engine.stream())
        self._wait_for_agreement()
        self.replica.note_agreement(self._agreement)
        self._skip_if_damaged()
        self._squares = [item for s in self._second for item in s.squares(self._scale).items()]
        if self.replica.local.parameters:
            self._squares.append(((), self.replica.local.square(self._local_scale)))

    def reduce(self) -> None:
        """Passes the decision to skip to the second optimizers. Without buckets, it also runs the
        sparse reduce-scatter, which had to wait for that decision."""
        for second in self._others:
            second.note_step(self.engines[0].nonfinite)
        for engine in self.engines if self._queue is None else ():
            engine.core.reduce(engine.stream())

    def count_call(self) -> None:
        self.replica.calls += 1

    def count_used(self) -> None:
        """Makes the step count only for the parameters that have a gradient on some rank."""
        used_here = iter(self._used)
        for parameter_set, used in zip(self._sets, self._used_anywhere):
            parameter_set.count_step(used, [*islice(used_here, len(used))])

    def update(self) -> None:
        """Updates this rank's shards, applies all ranks' weight updates, and starts the top-k for
        the next masks."""
        replica = self.replica
        if self._squares:
            self._step_dense()
        replica.muon.end_step(self.engines[0].nonfinite)
        for parameter_set, held in zip(self._sets, self._held):
            parameter_set.update(held(), wait_for_masks=not replica.overlap_masks)
        if replica.delay is not None:
            replica.delay.note_undelayed(self.engines[0].outcome(), replica.replicas.received)
        if self._queue is not None:
            self._queue.select(wait_for_masks=not replica.overlap_masks)

    def hand_over(self, worker: Worker) -> bool:
        """Starts the exchange of a delayed step, which `worker` will finish in the background.
        Returns whether training may continue before the worker is done."""
        delay = self.delay
        assert delay is not None
        delay.worker, delay.agreement, delay.has_arrived = worker, self._agreement, False
        delay.note_delayed(self.replica.replicas.received, self.replica.calls, self._overflow)
        memory = (t for s in self._sets for t in (s.comm.memory, *s.comm.stagings))
        worker.share(*self._started.values(), self._agreement.message, delay.sent, *memory)
        with explain_errors():
            have_copies = [s.hand_over(held) for s, held in zip(self._sets, self._held)]
        if self._queue is not None:
            self._wait_until_sent = self._queue.send_delayed()
        return all(have_copies)

    def release(self) -> None:
        """Releases the model's tensors at the end of a delayed step()."""
        self.replica.muon.end_step(self._overflow)
        for parameter_set in self._sets:
            parameter_set.release_tensors()

    def send_delayed(self) -> None:
        """Packs and sends the values, unless the gradient queue's worker does."""
        for engine in self.engines if self._queue is None else ():
            engine.core.send_delayed(engine.stream())

    def receive_delayed(self) -> None:
        self._wait_until_sent()
        self._wait_for_agreement()
        if self._within is not None:
            maximum_over(self._within, self._agreement.message)
        for engine in self.engines:
            engine.core.reduce_delayed(engine.stream())
        self._skip_if_damaged()

    def update_delayed(self) -> None:
        """Updates the shards, and gathers the weight updates that Replica.deliver() will apply."""
        assert self.delay is not None
        for each in self._sets:
            with each.comm.sharing_messages():
                each.engine.core.update_delayed(each.engine.stream())
        self.delay.sent.copy_(self.engines[0].outcome())
        self.delay.has_arrived = True
        if self._queue is not None:
            self._queue.end_step()

    def riders(self, first: _Step, last: _Step) -> torch.Tensor:
        """Returns this optimizer's terms of the sums that the `first` one needs: the request to
        stop, the replicas' times per micro-batch if the step is divided, and then the link's two
        times if it follows that. The latter come from the `last` one's last engine, whose transfer
        includes the others'."""
        terms = [self._agreement.stop.double()]
        if first._division.total:
            each = first._agreement.times.view(torch.float16).double()
            terms.append(each if self is first else each.zero_())
        if first.replica.link is not None:
            each = self.engines[-1].link_times()
            terms.append(each if self is last else each.zero_())
        return torch.cat(terms)

    def post(self, riders: torch.Tensor) -> None:
        """Takes the sum of all riders()."""
        stop, times = riders.tensor_split([1])
        self._health.stop_votes.post(self._vote, stop)
        if (link := self.replica.link) is not None:
            times, of_link = times.tensor_split([len(times) - 2])
            link.posts.post(self.link_number, of_link)
        if len(times):
            self.replica.pace.posts.post(self._number, times)

    def nonfinite(self, riders: torch.Tensor) -> torch.Tensor:
        """Returns this pipeline stage's skip flag, followed by the sums of `riders` over its ranks.
        The flag is nonzero if an engine skips, or if a gradient of a rank-local parameter or second
        optimizer is not finite."""
        first, *flags = (engine.nonfinite for engine in self.engines)
        total = first.clone()
        for other in [*flags, *(~square.isfinite() for _, square in self._squares)]:
            total += other
        for is_intact in self._seals():
            if self.replica.comm.checks_waits:
                self.replica.comm.expect_intact(is_intact)
            else:
                total.masked_fill_(~is_intact, 1)
        total = torch.cat([total, riders])
        self._sum_within_node(total)
        self.parts.add_within_stage(total)
        return total

    def squared_norm(self) -> torch.Tensor:
        """Returns this pipeline stage's contribution to the model's Engine.squares. A tied
        tensor's term is divided among its stages, so that it counts once."""
        # With buckets or a delay, nonfinite() has already verified the message checksums.
        if self._queue is None and self.delay is None:
            for is_intact in self._seals():
                self.replica.comm.expect_intact(is_intact)
        own: Squares = []
        for parameter_set in self._sets:
            square = parameter_set.engine.squares
            self._sum_within_node(square)
            tied = parameter_set.tied
            own.append((parameter_set.split, square if tied is None else square / tied.size()))
        splits, squares = zip(*own, *self._squares)
        return self.parts.squared_norm(squares, splits)

    def _skip_if_damaged(self) -> None:
        request = self._agreement.change_request
        self._health.skip_if_damaged(self.engines[0].nonfinite, request)

    def _seals(self) -> list[torch.Tensor]:
        """Returns, per engine, whether its messages had valid checksums. An engine stops by itself
        after a corrupt message, but its norm and skip flag must not reach other engines."""
        return [engine.is_intact() for engine in self.engines] if self.replica.comm.seals else []

    def _wait_for_agreement(self) -> None:
        if self._queue is not None and self.replica.delay is None:
            self._queue.wait_for_densities()
        for comm in *self._started, self.replica.comm:
            comm.wait()

    def _sum_within_node(self, values: torch.Tensor) -> None:
        if self._within is not None:
            sum_over(self._within, values)

    def _announce_flush(self) -> None:
        """Tells the engines if this step is a flush. Call it after any change of densities, because
        that replaces the C++ optimizers."""
        if self.flush:
            self.replica.settle()
            for parameter_set in self._sets:
                parameter_set.engine.core.flush_next(parameter_set.engine.stream())

    def _follow_densities(self) -> None:
        """Applies changed densities, but only if all ranks agree, since they set message sizes."""
        changed = [b for b in self._sets if b.has_other_densities(self._settings)]
        if changed:
            self._wait_for_agreement()
            if self._agreement.densities_agree():
                for parameter_set in changed:
                    parameter_set.engine.set_spans(parameter_set.spans(self._settings))

    def _step_dense(self) -> None:
        """Clips the second optimizers' gradients, and clips and steps the rank-local parameters."""
        replica, scale, factor = self.replica, self._local_scale, None
        if self.max_norm > 0:
            norm = self.engines[0].squared_norm[0].sqrt().float()
            factor = (self.max_norm / norm).clamp(max=1).nan_to_num(1)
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
    """Makes a phase in which each optimizer runs all `methods` before the next one starts, so that
    their process groups are used one after another."""

    def phase(steps: Sequence[_Step]) -> None:
        for step, method in product(steps, methods):
            with named(method.__name__):
                method(step)

    return phase


def _total(steps: Sequence[_Step], term: Callable[[_Step], torch.Tensor]) -> torch.Tensor:
    """The sum over all optimizers and pipeline stages."""
    first, *others = map(term, steps)
    steps[0].parts.add_over_stages(total := sum(others, first))
    return total


def _choose_density(steps: Sequence[_Step]) -> None:
    """Gives all engines the first optimizer's density for the masks that this step selects."""
    first = steps[0]
    if first.replica.link is not None:
        first.link_number, density = first.replica.link.begin_step(first.replica.calls)
        for step in steps:
            for engine in step.engines:
                engine.core.choose_density(step.replica.calls + 1, density)


def _share_skip_flag(steps: Sequence[_Step]) -> None:
    """Also sums the steps' riders over the parts of the model, so that they agree."""
    first = steps[0]
    riders = {step: step.riders(first, steps[-1]) for step in steps}
    summed = riders[first]
    if first.combines:
        total = _total(steps, lambda step: step.nonfinite(riders[step]))
        for engine in (engine for step in steps for engine in step.engines):
            engine.nonfinite.copy_(total[:1])
        summed = total[1:]
    first.post(summed)


def _share_norm(steps: Sequence[_Step]) -> None:
    engines = [engine for step in steps for engine in step.engines]
    if steps[0].combines and steps[0].max_norm > 0:
        total = _total(steps, _Step.squared_norm)
        for engine in engines:
            engine.squares.copy_(total)
    if steps[0].flush or all(engine.is_lossless for engine in engines):
        for step in steps:
            step.engines[0].report_as_sent()


def _start_tail(steps: Sequence[_Step]) -> None:
    assert steps[0].delay is not None
    worker = steps[0].delay.worker
    with named("hand_over"):
        have_copies = [step.hand_over(worker) for step in steps]
    worker.submit(partial(_run_tail, steps))
    if not all(have_copies):
        steps[0].replica.join()


def _run_tail(steps: Sequence[_Step]) -> None:
    with named("transfer"), explain_errors():
        _run(TAIL, steps)


UNDELAYED = (
    _each(
        _Step.collect,
        _Step.orthogonalize,
        _Step.average_dense,
        _Step.start_agreement,
        _Step.check,
        _Step.receive,
    ),
    _choose_density,
    _each(_Step.count_call),
    _share_skip_flag,
    _each(_Step.reduce, _Step.count_used),
    _share_norm,
    _each(_Step.update),
)
DELAYED = (
    _each(_Step.collect, _Step.orthogonalize, _Step.start_agreement, _Step.check),
    _choose_density,
    _each(_Step.count_call),
    _start_tail,
    _each(_Step.release),
)
TAIL = (
    _each(_Step.send_delayed),
    _each(_Step.receive_delayed),
    _share_skip_flag,
    _each(_Step.count_used),
    _share_norm,
    _each(_Step.update_delayed),
)
