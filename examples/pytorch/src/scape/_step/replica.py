# SPDX-License-Identifier: Apache-2.0
"""An optimizer's parameter sets and the groups that they sync over. step.py has the step."""

from __future__ import annotations

import math
import weakref
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from .._comm import topology
from .._comm.collectives import maximum_over
from .._comm.communicator import Communicator, expect_agreement
from .._comm.private_groups import PrivateGroups
from .._engine.parameter_set import ParameterSet, sort_into_buckets
from .._model.groups import Settings
from .._model.parallel import ModelParts
from .._model.parameters import Parameter, in_forward_order
from .audit import Audit
from .delay import Delay, TailGroups
from .gradient_queue import GradientQueue
from .local_optimizer import LocalOptimizer
from .second_optimizer import SecondOptimizer
from .worker import StreamWorker, Worker


def _release(
    parameter_sets: list[ParameterSet], worker: Worker | None, stream: torch.cuda.Stream
) -> None:
    """Lets a deleted optimizer's GPU memory go. torch keeps the tensors of a collective that nobody
    has waited for, such as the next masks', and the top-k may still run. The host does not wait."""
    if torch.cuda._is_in_bad_fork():
        return
    if isinstance(worker, StreamWorker):
        worker.let_go()
        stream = worker.stream
    with torch.cuda.device(stream.device), torch.cuda.stream(stream):
        for parameter_set in parameter_sets:
            for memory in parameter_set.comm.memory, parameter_set.comm.staging:
                memory.record_stream(stream)
            with suppress(RuntimeError, ValueError):  # the process group has failed or is gone
                parameter_set.engine.core.wait_for_masks(stream.cuda_stream)


class Replica:
    """Its constructor, start(), begin(), set_ramp_steps() and any_rank() are collective.

    Attributes:
        feed: gives the engines their gradients, if they have buckets.
        comm: the first bucket's, which also carries the control message.
        calls: the steps taken or skipped, as the engines count them.
    """

    def __init__(
        self,
        parameters: list[Parameter],
        local: LocalOptimizer,
        replicas: Communicator,
        parts: ModelParts,
        audit: Audit,
        ranks_per_node: int,
        overlap_masks: bool | None,
        engine_buckets: int | None,
        private: PrivateGroups | None,
        divisor: float,
        overlap_backward: bool,
        tail_groups: TailGroups | None,
    ) -> None:
        """`engine_buckets` and `divisor` are ParameterSet's. `overlap_backward` needs `private`
        groups for the engines, and a delay needs `tail_groups` as well."""
        self.replicas, self.parts, self.audit = replicas, parts, audit
        self.local, self.ranks_per_node = local, ranks_per_node
        self.calls = 0
        self.second: list[SecondOptimizer] = []
        self._private = private  # no other optimizer may take them while a tail runs
        self.within, between = None, replicas.group
        if private is not None:
            self.within, between = private.within, private.between
        elif ranks_per_node > 1:
            device = replicas.memory.device
            self.within, between = topology.subgroups(replicas.group, ranks_per_node, device)
        one_group = between in (None, dist.group.WORLD) and not parts.groups
        if overlap_masks is None:
            overlap_masks = one_group or private is not None
        self.overlap_masks = overlap_masks
        model = local.rank_local.model
        order = None if engine_buckets == 0 else in_forward_order(parameters, model)
        self.parameter_sets = [
            ParameterSet(members, between, self.within, engine_buckets, divisor, parts.meshes)
            for members in sort_into_buckets(parameters, order)
        ]
        self.delay = None if tail_groups is None else Delay(tail_groups, replicas.memory.device)
        self.feed: GradientQueue | None = None
        if order is not None:
            beside = private if overlap_backward else None
            self.feed = GradientQueue(self.parameter_sets, order, beside, self.delay)
        self.comm = self.parameter_sets[0].comm

    def start(self, options: dict[str, Any], settings: Sequence[Settings]) -> None:
        """Makes the engines, and gives all ranks rank 0's weights."""
        self.comm.connect(pairwise=True)
        if self.within is not None:
            pairwise = {s.node.in_rank_order for s in self.parameter_sets if s.node}
            for kind in sorted(pairwise):
                Communicator(self.within, self.comm.memory.device).connect(pairwise=kind)
        if self.comm.group is not self.replicas.group:
            self.replicas.connect(pairwise=False)
        error = None
        try:
            for parameter_set in self.parameter_sets:
                parameter_set.start_engine(options, settings)
        except (RuntimeError, ValueError) as e:
            if self.within is None:
                raise
            error = e
        if self.within is not None:  # options can be valid for some slices only
            expect_agreement([self.replicas.group], {}, error)
        if (device := self.comm.memory.device).type == "cuda":
            worker = None if self.feed is None else self.feed.worker
            stream = torch.cuda.current_stream(device)
            weakref.finalize(self, _release, self.parameter_sets, worker, stream).atexit = False
        for parameter_set in self.parameter_sets:
            parameter_set.broadcast_weights(self.replicas)

    def add_second(self, optimizer: SecondOptimizer) -> None:
        self.parts.include(optimizer.parameters())
        self.second.append(optimizer)

    @property
    def in_step(self) -> bool:
        """Whether the engines have gradients of a step that is yet to be taken."""
        return self.feed is not None and self.feed.in_step

    def settle(self, needs_state: str | None = None) -> None:
        """Waits for the worker; call it before touching an engine. `needs_state` names an
        operation that is refused in the middle of a step, and also waits for a step in flight."""
        if needs_state and self.feed is not None and self.feed.in_step:
            self.feed.expect_usable()
            raise RuntimeError(
                f"scape: with overlap_backward, {needs_state} is not possible between a backward "
                "pass and step(), where part of the gradient is on its way; do it after step()"
            )
        if self.feed is not None:
            self.feed.worker.wait()
        if needs_state:
            self.join()

    def join(self) -> None:
        """Waits for the tail of a delayed step, and raises what it has raised."""
        if self.delay is not None:
            self.delay.worker.wait()

    def delays(self) -> bool:
        """Whether the step that has begun, or else the next one, is delayed."""
        first = self.parameter_sets[0].engine.first_delayed_step
        return first is not None and self.calls >= first

    @property
    def in_flight(self) -> bool:
        return any(parameter_set.in_flight for parameter_set in self.parameter_sets)

    def deliver(self) -> None:
        """Collective. Applies the changes of a delayed step, or those of a loaded state."""
        if not self.in_flight:
            return
        self.join()
        delay = self.delay
        for parameter_set in self.parameter_sets:
            parameter_set.deliver(delay.sent[0] if delay else parameter_set.engine.nonfinite)
        if delay is not None:
            delay.note_accounted_for()
            delay.delivered.copy_(delay.sent)
            delay.delivered_bytes = delay.sent_bytes
            control, delay.control = delay.control, None
            if control is not None:
                self.audit.note_hyperparameters(control.differences())

    def begin(
        self, settings: Sequence[Settings], max_norm: float, scale: torch.Tensor | None
    ) -> None:
        """Lets `feed` take gradients. The step calls it if nothing else has."""
        if self.feed is not None and not self.feed.in_step:
            self.feed.begin(settings, max_norm, scale, self.audit.is_next_due())

    def set_ramp_steps(self, steps: int) -> None:
        self.settle("a change of the sparsity warm-up")
        for parameter_set in self.parameter_sets:
            parameter_set.engine.set_ramp_steps(steps)

    def any_rank(self, flag: torch.Tensor) -> None:
        """Makes a flag nonzero on all ranks and in all parts of the model if it is on one."""
        self.start_maximum(flag)
        self.comm.wait()
        self.parts.add_within_stage(flag)
        self.parts.add_over_stages(flag)

    def gradient_norm(self) -> torch.Tensor:
        engine = self.parameter_sets[0].engine
        return (self.delay.delivered[1] if self.delay else engine.squared_norm[0]).sqrt().float()

    def skipped(self) -> torch.Tensor:
        """Whether the last call has learned of a skipped step."""
        return self.delay.skipped if self.delay else self.parameter_sets[0].engine.nonfinite[0] != 0

    def overflowed(self) -> torch.Tensor:
        """Whether a loss scaler should lower its scale after the last call."""
        return self.delay.overflowed if self.delay else self.skipped()

    def report(self) -> dict[str, float]:
        self.settle()
        reports = [parameter_set.report() for parameter_set in self.parameter_sets]
        report = dict(reports[0])
        for key in [key for key in report if key.endswith(("_ms", "bytes"))]:
            report[key] = sum(r[key] for r in reports)
        report["bytes"] += self.delay.delivered_bytes if self.delay else self.replicas.received
        if self.delay is not None:  # which outlives a change of the limit or of the engines
            report["step"] = self.calls - (2 if self.in_flight else 1)
            nonfinite, square = self.delay.delivered.tolist()
            report["skipped"], report["gradient_norm"] = nonfinite != 0, math.sqrt(square)
        lengths = [
            sum(p.length for p in parameter_set.parameters) for parameter_set in self.parameter_sets
        ]
        total = sum(lengths)
        if len(reports) > 1 and total > 0:
            sent = sum(r["density"] * length for r, length in zip(reports, lengths))
            report["density"] = sent / total
        return report

    def memory(self) -> dict[str, int]:
        self.settle()
        parts = [parameter_set.memory() for parameter_set in self.parameter_sets]
        total = {key: sum(part[key] for part in parts) for key in parts[0]}
        total["shard"] += self.local.nbytes()
        return total

    def start_maximum(self, values: torch.Tensor) -> None:
        """Over all replicas, in place. It is complete after the next self.comm.wait()."""
        self.comm.any_rank(values)
        if self.within is not None:
            self.comm.wait()  # two groups must not run at once
            maximum_over(self.within, values)
