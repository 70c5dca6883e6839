# SPDX-License-Identifier: Apache-2.0
"""An optimizer's parameter sets and the groups that they sync over. step.py has the step."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from .._comm import aborts, standalone, topology
from .._comm.collectives import maximum_over, sum_over
from .._comm.communicator import Communicator, PeerError, explain_errors
from .._comm.consistency import agreeing
from .._comm.dense_copy import copy_from_first
from .._comm.host.priming import prime
from .._comm.lifeline import link_of
from .._comm.private_groups import PrivateGroups, close_together
from .._comm.transport import HOST, carrier
from .._engine.engine import Engine
from .._engine.parameter_set import ParameterSet, sort_into_sets
from .._model.groups import Settings
from .._model.options import Options
from .._model.parallel import ModelParts
from .._model.parameters import Parameter, in_forward_order
from .._torch import internals
from .._torch.profiling import named
from .._watch.agreement import StepAgreement
from .._watch.audit import Audit
from .._watch.edits import Edits
from .delay import Delay, TailGroups
from .division import Pace, Shares
from .gradient_queue import GradientQueue
from .link_follower import LinkFollower
from .local_optimizer import LocalOptimizer
from .muon import LocalMuon
from .pauses import Pauses
from .private_parts import PrivateParts
from .schedule_watch import ScheduleWatch
from .second_optimizer import SecondOptimizer
from .worker import StreamWorker, ThreadedStreamWorker, Worker


def _release(
    parameter_sets: list[ParameterSet], worker: Worker | None, stream: torch.cuda.Stream
) -> None:
    """Releases a deleted optimizer's GPU memory without blocking the host.

    The top-k may still be running, and torch keeps a collective's tensors alive until something
    waits for it. This function therefore makes the stream wait for the next masks.
    """
    if internals.is_in_bad_fork():
        return
    # The worker's thread may still be using the engines, so release them on that thread.
    if isinstance(worker, ThreadedStreamWorker):
        with suppress(RuntimeError):
            worker.submit(partial(_release, parameter_sets, None, worker.stream))
        return
    if isinstance(worker, StreamWorker):
        worker.let_go()
        stream = worker.stream
    with torch.cuda.device(stream.device), torch.cuda.stream(stream):
        for parameter_set in parameter_sets:
            for memory in parameter_set.comm.memory, *parameter_set.comm.stagings:
                memory.record_stream(stream)
            if parameter_set.comm.via_host:  # The masks reach the GPU only if someone waits.
                continue
            with suppress(RuntimeError, ValueError):  # the process group has failed or is gone
                parameter_set.engine.core.wait_for_masks(stream.cuda_stream)


class Status(Enum):
    """A stopped Replica never runs again; regroup() makes a new one."""

    RUNNING = auto()  # In every other status, the optimizer can only save or regroup.
    FAILED = auto()  # a step was cut short, and its workers may still be running
    STOPPED_AFTER_FAILURE = auto()
    STOPPED = auto()  # regroup() has stopped the replica between two steps.
    LEFT = auto()  # regroup(leave=True) has handed the state over


class OwnGroups(NamedTuple):
    """The process groups that an optimizer has to itself, where it needs them."""

    # The engines' groups, with overlap_backward, a delay, or hierarchical sync after a regroup.
    private: PrivateGroups | None = None
    tail: TailGroups | None = None  # The groups for the background work of delayed steps.
    # Duplicates of the model-parallel groups, which only regroup() makes.
    parts: PrivateParts | None = None


@dataclass
class SaveCache:
    """Caches the results of a collective save, so that a rank can later call state_dict() alone."""

    whole_state: dict[str, Any] | None = None
    is_consolidated: bool = False  # This says on all ranks whether one has `whole_state`.
    residual_means: list[Any] = field(default_factory=list)
    # A loaded state names the tensors, by set and index, that the script had edited when it saved.
    edited: set[tuple[ParameterSet, int]] = field(default_factory=set)


class Replica:
    """The part of an optimizer that depends on the set of ranks: groups, workers and engines.

    The constructor, begin(), set_ramp_steps() and any_rank() are collective.

    Attributes:
        synced: the parameters of all sets, set by set.
        queue: gives the engines their gradients, if they have buckets.
        comm: the first parameter set's communicator, which also carries the StepAgreement.
        checks_waits: whether the host sees a failed collective before anything uses its result.
        calls: the steps taken or skipped, as the engines count them.
        repeats: how many of those the script has yet to run again; see repeat.py.
        shares: how the batch of the step that has begun, or else of the next one, is divided.
        link: chooses the densities, with `least_density`.
        step_parts: the model-parallel groups that a step uses: `parts`, or their private duplicates
            after a regroup.
        wants_change: after a regroup, each step calls it to ask whether this rank wants another
            regroup. `change` is nonzero if any rank did.
    """

    def __init__(
        self,
        parameters: list[Parameter],
        local: LocalOptimizer,
        replicas: Communicator,
        parts: ModelParts,
        audit: Audit,
        options: Options,
        groups: OwnGroups,
        ranks_per_node: int,
    ) -> None:
        self.replicas, self.parts, self.audit, self.groups = replicas, parts, audit, groups
        self.local, self.ranks_per_node = local, ranks_per_node
        self.status, self.calls, self.saved = Status.RUNNING, 0, SaveCache()
        self.repeats, self.pauses = 0, Pauses()
        self._failure = "scape: the optimizer was interrupted; call regroup() with a new group"
        private, tail, copies = groups
        self.step_parts = copies.parts if copies else parts
        self.wants_change: Callable[[], bool] = bool
        self.change: torch.Tensor | None = None
        self.own_groups = [private] if private else []
        self.own_groups += [each for made in (tail, copies) if made for each in made.all]
        self.second: list[SecondOptimizer] = []
        self.within: dist.ProcessGroup | None = None
        between, device = replicas.group, replicas.memory.device
        if private is not None:
            self.within, between = private.within, private.between
        elif ranks_per_node > 1:
            self.within, between = topology.subgroups(
                replicas.group, ranks_per_node, device, options.node_pg_options
            )
        is_safe = private is not None or replicas.via_host is not None
        is_safe |= between in (None, dist.group.WORLD) and not parts.groups
        self.overlap_masks = is_safe if options.overlap_masks is None else options.overlap_masks
        divisor = (options.gradient_divide_factor or replicas.size) / replicas.size
        model = local.rank_local.model
        order = None if options.buckets == 0 else in_forward_order(parameters, model)
        self.parameter_sets: list[ParameterSet] = [
            ParameterSet(members, between, self.within, options.buckets, divisor, parts.meshes)
            for members in sort_into_sets(parameters, order)
        ]
        self.synced: list[Parameter] = [p for each in self.parameter_sets for p in each.parameters]
        self.muon = LocalMuon(self.parameter_sets, replicas, self.within)
        self.pace: Pace = Pace(device)
        self.link = LinkFollower(options) if options.least_density else None
        self.schedule: ScheduleWatch = ScheduleWatch()
        self.shares: Shares = Shares()
        self._last_shares = Shares(), Shares()  # Those of the last two steps, the older one first.
        self.edits: Edits = Edits(self.parameter_sets, audit, options)
        self.delay: Delay | None = None if tail is None else Delay(tail, device)
        self.queue: GradientQueue | None = None
        if order is not None:
            beside = private if options.overlap_backward else None
            self.queue = GradientQueue(self.parameter_sets, order, beside, self.delay)
        self.comm: Communicator = self.parameter_sets[0].comm
        nodes = [each.node for each in self.parameter_sets if each.node]
        self.checks_waits = self.comm.checks_waits and all(each.checks_waits for each in nodes)
        self._to_abort: list[dist.ProcessGroup] = []
        self._join_group: weakref.ref[dist.ProcessGroup] | None = None
        if replicas.size > 1 and self.checks_waits:
            used = [replicas.group or dist.group.WORLD, self.within, between]
            if tail is not None:
                used += tail.replicas.within, tail.replicas.between
            self._to_abort = [g for g in filter(None, used) if carrier(g, device) != HOST]
            aborts.fail_together(self, self._to_abort)

    def broadcast_weights(self) -> None:
        """Collective. Gives all ranks rank 0's weights."""
        for parameter_set in self.parameter_sets:
            parameter_set.broadcast_weights(self.replicas)

    def copy_from_first(self, tensors: Iterable[torch.Tensor], first: int = 0) -> None:
        """Collective. Gives all replicas the `tensors` of rank `first`."""
        if self.in_step:  # The step's messages are on their way in the engines' groups.
            return self.replicas.broadcast_all(tensors, first)
        self.wait_for_engines()
        copy_from_first(self.replicas, self.comm.group, self.within, tensors, first)

    def share_boosts(self, source: int) -> None:
        """Collective. Gives all replicas the boosts of rank `source`. Each rank derives them from
        its own weights, so they differ once those have."""
        self.wait_for_engines()
        for parameter_set in self.parameter_sets:
            parameter_set.share_boosts(source // self.ranks_per_node)

    def start_engines(
        self, options: dict[str, Any], settings: Sequence[Settings], primes: bool = False
    ) -> None:
        """Collective. Connects the groups and makes the engines. `primes` warms up the network
        links first, which a regroup omits because its state transfer does the same."""
        self.comm.connect(pairwise=True, direct=True)
        length = sum(p.length for p in self.synced)
        prime(self.comm.group, self.comm.carrier, length // self.ranks_per_node, primes)
        if self.within is not None:
            within = Communicator(self.within, self.comm.memory.device)
            nodes = [each.node for each in self.parameter_sets if each.node]
            for pairwise in sorted({node.in_rank_order for node in nodes}):
                within.connect(pairwise)
            if within.nccl and any(node.gathers_in_place for node in nodes):
                within.broadcast(within.memory.new_zeros(4))  # Uneven slices travel this way.
        if self.comm.group is not self.replicas.group:
            self.replicas.connect(pairwise=False, direct=self.within is None)
        # Options can be invalid for only some ranks of a node, so share the error with all ranks.
        shared = agreeing([self.replicas.group], {}, (RuntimeError, ValueError))
        with nullcontext() if self.within is None else shared:
            for parameter_set in self.parameter_sets:
                parameter_set.start_engine(options, settings)
        if (device := self.comm.memory.device).type == "cuda":
            worker = None if self.queue is None else self.queue.worker
            stream = torch.cuda.current_stream(device)
            weakref.finalize(self, _release, self.parameter_sets, worker, stream).atexit = False

    @property
    def regrouped(self) -> bool:
        """Whether regroup() made this replica. Only then does a failure close the user's group."""
        return self.groups.parts is not None

    @property
    def interrupted(self) -> bool:
        return self.status is not Status.RUNNING

    @property
    def has_failed(self) -> bool:
        return self.status in (Status.FAILED, Status.STOPPED_AFTER_FAILURE)

    def note_state_changed(self) -> None:
        self.saved = SaveCache()

    def succeed(self, old: Replica) -> None:
        """Takes over what scripts and integrations have registered with `old`."""
        self.wants_change = old.wants_change
        for second in old.second:
            self.add_second(second)
        self.pace, self.schedule = old.pace, old.schedule
        self.set_shares(old.shares)

    def set_shares(self, shares: Shares) -> None:
        """Sets the division of the next step. It must not hold any gradients yet."""
        self.shares = shares
        for parameter_set in self.parameter_sets:
            parameter_set.set_shares(shares.among(parameter_set.comm.size), shares.divisor)
        for second in self.second:
            second.batch_divisor = shares.divisor

    def end_shares(self) -> None:
        """Returns to an equal division after a step."""
        self._last_shares, self.shares = (self._last_shares[1], self.shares), Shares()
        for parameter_set in self.parameter_sets:
            parameter_set.set_shares([], 1.0)

    def set_timeout(self, timeout: timedelta) -> None:
        """Sets the timeout of its private groups."""
        for groups in self.own_groups:
            groups.set_timeout(timeout)

    def add_second(self, optimizer: SecondOptimizer) -> None:
        self.parts.include(optimizer.parameters())
        self.second.append(optimizer)

    @property
    def in_step(self) -> bool:
        """Whether the engines have gradients of a step that is yet to be taken."""
        return self.queue is not None and self.queue.in_step

    def settle(self, needs_state: str | None = None) -> None:
        """Waits for the gradient queue's worker. Call it before accessing an engine.

        `needs_state` names an operation that needs a consistent state. If it is given, the call
        raises in the middle of a step, and also waits for a delayed step in flight. After a
        failure, this method only calls stop().
        """
        if self.interrupted:
            self.stop()
            return
        try:
            self._wait_for_workers(needs_state)
        except PeerError as error:
            self.note_failure(error)
            raise

    def _wait_for_workers(self, needs_state: str | None) -> None:
        if needs_state and self.queue is not None and self.queue.in_step:
            self.queue.expect_usable()
            raise RuntimeError(
                f"scape: with overlap_backward, {needs_state} is not possible between a backward "
                "pass and step(), where part of the gradient is on its way; do it after step()"
            )
        if self.queue is not None:
            self.queue.worker.wait()
        if needs_state:
            self.join()

    def join(self) -> None:
        """Waits for the background work of a delayed step, and re-raises its error, if any."""
        if self.delay is not None:
            with named("wait"):
                self.delay.worker.wait()

    def arrive(self) -> None:
        """Tells the engines' clocks that the script has stopped computing."""
        for engine in () if self.interrupted else self._engines():
            engine.core.arrive(engine.stream())

    def is_link_bound(self) -> bool:
        """Whether the link has held up the steps for long. Waits for the device."""
        self._settle_for_statistics()
        last = self.parameter_sets[-1].engine
        return not self.interrupted and bool(last.core.is_link_bound(last.stream()))

    def note_meeting(self) -> None:
        """Counts the time since arrive() as a wait, after collectives that no delay hides."""
        for engine in self._engines():
            engine.core.note_meeting(engine.stream())

    def wait_for_engines(self) -> None:
        """Waits for all background work, also in the middle of a step."""
        self.settle()
        self.join()

    def expect_working(self) -> None:
        if self.status is Status.LEFT:
            raise RuntimeError("scape: this rank has left the run; regroup() lets it join again")
        if self.interrupted:
            raise PeerError(self._failure)
        if (link := link_of(self.replicas.group)) is not None:
            # A single rank waits for no collective, so it would never run this check otherwise.
            link.lifeline.check()

    def note_join(self) -> None:
        """Call it when the optimizer enters torch's Join."""
        if not self.replicas.nccl:
            self._join_group = weakref.ref(self.replicas.group or dist.group.WORLD)

    def note_failure(self, error: Exception | None, close: bool = True) -> None:
        """Marks the replica as failed.

        A replica that regroup() made also stops. With `close`, it closes the user's process group,
        so that no peer keeps waiting for this rank. Other replicas leave their groups open, since
        the script may need them for a new optimizer. There are two exceptions after an `error`.
        On NCCL with blocking waits, only aborting the groups ends the waiting kernels. On gloo
        under Join, a rank that has run out may be waiting for this one in Join's own all-reduce.
        """
        if self.status not in (Status.RUNNING, Status.FAILED):
            return
        if not self.interrupted and error is not None:
            self._failure = str(error)
        self.status = Status.FAILED
        if self.queue is not None:
            self.queue.failure = self._failure
        for group in self._to_abort if close and error is not None else ():
            aborts.abort(group, self.comm.memory.device, error)
        join_group = self._join_group and self._join_group()
        if close and error is not None and join_group is not None:
            standalone.close(join_group)
        if (copies := self.groups.parts) is not None:
            if close and self.comm.checks_waits:
                standalone.close(self.replicas.group)
            copies.on_failure(error, close)
            self.stop()

    def interrupt(self, error: Exception | None = None) -> None:
        """Like note_failure(), and then stop()."""
        self.note_failure(error)
        self.stop()

    def stop(self) -> None:
        """Closes the private groups, ends the workers and interrupts the engines, without
        communication. The engines keep their state."""
        if self.status not in (Status.RUNNING, Status.FAILED):
            return
        self.status = Status.STOPPED_AFTER_FAILURE if self.has_failed else Status.STOPPED
        delay, engines, self._to_abort = self.delay, self._engines(), []
        aborts.fail_together(self, ())
        # After a failure, the state can be trusted only if waits report errors. Otherwise kernels
        # may still be waiting for a lost rank, or may have used data that never arrived.
        is_sound = self.checks_waits or not self.has_failed
        if is_sound:
            close_together(self.own_groups)
        if self.queue is not None:
            self.queue.stop()
        has_arrived = False
        if delay is not None:
            delay.worker.stop()
            delay.note_accounted_for()
            has_arrived = delay.has_arrived and not any(engine.core.failed for engine in engines)
        if has_arrived and is_sound:
            self.edits.after_script()
        for parameter_set in self.parameter_sets:
            parameter_set.interrupt(deliver=has_arrived and is_sound)
        if engines and is_sound:
            self.calls = sum(self.progress())

    def progress(self) -> tuple[int, int]:
        """The steps taken and skipped by the engine that is furthest. No worker may be running."""
        steps, skipped = max((e.core.progress(e.stream()) for e in self._engines()), key=sum)
        return steps, skipped

    def _engines(self) -> list[Engine]:
        return [each.engine for each in self.parameter_sets if each.started]

    def change_request(self) -> list[bool]:
        """Returns this rank's regroup request for the StepAgreement: one flag, or an empty list
        before the first regroup."""
        return [bool(self.wants_change())] if self.regrouped else []

    def note_agreement(self, agreement: StepAgreement) -> None:
        self.audit.note_agreement(agreement)
        self.change = agreement.change_request

    def end_call(self) -> None:
        """Ends step() with an all-reduce of the regroup request over the model-parallel ranks, if
        the replica has regrouped. If one of those ranks has failed, the others raise here instead
        of hanging in the model's next collective."""
        copies = self.groups.parts
        if copies is not None and (groups := [*copies.parts.groups, *copies.linking]):
            change = self.comm.memory.new_zeros(1, dtype=torch.float32)
            if self.change is not None:
                change += self.change
            for group in groups:
                sum_over(group, change)
            self.change = change != 0

    def delays(self) -> bool:
        """Whether the step that has begun, or else the next one, is delayed."""
        first = self.parameter_sets[0].engine.first_delayed_step
        return first is not None and self.calls >= first

    @property
    def in_flight(self) -> bool:
        return any(parameter_set.in_flight for parameter_set in self.parameter_sets)

    def expect_sound(self) -> None:
        """Collective. Raises RuntimeError if a run that resumed from this state could not go on."""
        self.join()
        self.audit.before_save(self.delay.agreement if self.delay else None)

    def notice_edits(self) -> None:
        """Looks for edits of the weights. Call it before deliver(), so that the pending update is
        not applied to weights that the script has replaced."""
        if self.in_flight:
            self.join()
        self.edits.after_script()

    def deliver(self) -> None:
        """Collective. Applies the pending weight update of a delayed step or a loaded state."""
        # Every step calls deliver(), so this invalidates the cached save after each step.
        self.note_state_changed()
        if not self.in_flight:
            return
        self.join()
        delay = self.delay
        for parameter_set in self.parameter_sets:
            parameter_set.deliver(delay.sent[0] if delay else parameter_set.engine.nonfinite)
        if delay is not None:
            delay.note_accounted_for()
            delay.delivered.copy_(delay.sent)
            delay.has_delivered = True
            delay.delivered_bytes = delay.sent_bytes
            agreement, delay.agreement, delay.has_arrived = delay.agreement, None, False
            if agreement is not None:
                self.note_agreement(agreement)

    def begin(
        self,
        settings: Sequence[Settings],
        max_norm: float,
        scale: torch.Tensor | None = None,
        overflow: torch.Tensor | None = None,
    ) -> None:
        """Opens the gradient queue for a step. step() calls it if no backward hook has done so."""
        if self.queue is not None and not self.queue.in_step:
            self.note_state_changed()
            audit, delayed = self.audit.is_next_due(), self.delays()
            self.queue.begin(settings, max_norm, scale, overflow, audit, delayed)

    def set_ramp_steps(self, steps: int) -> None:
        self.settle("a change of the sparsity warm-up")
        for parameter_set in self.parameter_sets:
            parameter_set.engine.set_ramp_steps(steps)

    def any_rank(self, flag: torch.Tensor) -> None:
        """Makes a flag nonzero on all ranks and in all parts of the model if it is on one."""
        if self.delay is None and (self.queue is None or not self.queue.runs_beside_model):
            self.start_maximum(flag)
            self.comm.wait()
        else:  # Another thread may be using the engines' groups.
            with explain_errors():
                self.replicas.any_rank(flag)
            self.replicas.wait()
        self.step_parts.add_within_stage(flag)
        self.step_parts.add_over_stages(flag)

    def gradient_norm(self) -> torch.Tensor:
        if (delay := self.delay) is None:
            return self.parameter_sets[0].engine.reported_square()[0].sqrt().float()
        return self._delayed_square(delay).sqrt().float()

    def _delayed_square(self, delay: Delay) -> torch.Tensor:
        """Returns the squared norm of the last delivered step. If there is none yet, it waits for
        that of the step in flight, because scripts take a norm of 0 for a measurement."""
        is_measured = self.in_flight and self.parameter_sets[0].engine.measures_norm
        if delay.has_delivered or not is_measured or self.interrupted:
            return delay.delivered[1]
        with suppress(PeerError) if self.regrouped else nullcontext():
            self.join()
        return delay.sent[1]

    @property
    def has_norm(self) -> bool:
        """Whether gradient_norm() describes a step, which with a delay it may not."""
        return self.delay is None or self.delay.has_delivered or self.in_flight

    def skipped(self) -> torch.Tensor:
        """Whether the last step() reported a skip. With a delay, it reports on the step before."""
        return self.delay.skipped if self.delay else self.parameter_sets[0].engine.nonfinite[0] != 0

    def overflowed(self) -> torch.Tensor:
        """Whether a loss scaler should lower its scale after the last call."""
        engine = self.parameter_sets[0].engine
        return self.delay.overflowed if self.delay else engine.nonfinite[0] != 0

    def _settle_for_statistics(self) -> None:
        """Waits for the worker before statistics are read. After a regroup, a PeerError is left for
        the next step to raise, where all ranks of the replica see it."""
        with suppress(PeerError) if self.regrouped else nullcontext():
            self.settle()

    def report(self) -> dict[str, float]:
        self._settle_for_statistics()
        reports = [parameter_set.report() for parameter_set in self.parameter_sets]
        report = dict(reports[0])
        for key in report.keys() & {"bytes", "node_bytes", "node_ms"}:
            report[key] = sum(r[key] for r in reports)
        # The engines' transfers begin together, and end one after the other.
        for key in "wait_ms", "total_wait_ms", "transfer_ms":
            report[key] = max(r[key] for r in reports)
        self.pauses.add_to(report, self.in_flight)
        received = sum(r["link_mbit_per_s"] * r["transfer_ms"] for r in reports)
        report["link_mbit_per_s"] = received and received / report["transfer_ms"]
        report["bytes"] += self.delay.delivered_bytes if self.delay else self.replicas.received
        # Prefer Delay's record, which survives a change of max_grad_norm or of the engines.
        if self.delay is not None:
            report["step"] = self.calls - (2 if self.in_flight else 1)
            report["skipped"] = self.delay.delivered[0].item() != 0
            report["gradient_norm"] = math.sqrt(self._delayed_square(self.delay))
        elif report["gradient_norm"]:
            report["gradient_norm"] = math.sqrt(self.parameter_sets[0].engine.reported_square())
        lengths = [
            sum(p.length for p in parameter_set.parameters) for parameter_set in self.parameter_sets
        ]
        total = sum(lengths)
        if "next_density" in report:  # After a load, the longest set's mask shows it best.
            report["next_density"] = reports[lengths.index(max(lengths))]["next_density"]
        if len(reports) > 1 and total > 0:
            sent = sum(r["density"] * length for r, length in zip(reports, lengths))
            report["density"] = sent / total
        if (shares := self._last_shares[not self.in_flight]).total:
            report.update({f"micro_batches_{rank}": n for rank, n in enumerate(shares.counts)})
        return report

    def memory(self) -> dict[str, int]:
        self._settle_for_statistics()
        parts = [parameter_set.memory() for parameter_set in self.parameter_sets]
        total = {key: sum(part[key] for part in parts) for key in parts[0]}
        total["shard"] += self.local.nbytes() + self.muon.nbytes()
        return total

    def start_maximum(self, values: torch.Tensor, defer: bool = False) -> None:
        """Starts an all-reduce over the replicas, in place, which self.comm.wait() completes."""
        self.comm.any_rank(values, defer)
        if self.within is not None:
            self.comm.wait()  # Collectives of two process groups must not run at the same time.
            maximum_over(self.within, values)
