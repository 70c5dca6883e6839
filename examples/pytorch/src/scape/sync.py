# SPDX-License-Identifier: Apache-2.0
"""One step of all buckets: its collectives, their order, and what the buckets share."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import torch
import torch.distributed as dist

from . import topology
from .audit import Audit
from .bucket import Bucket, sort_into_buckets
from .communicator import Communicator, expect_agreement, explain_errors
from .control import Control, differing
from .feed import Feed
from .groups import Settings
from .local_optimizer import LocalOptimizer
from .parallel import ModelParts, Ranks
from .parameters import Parameter, in_forward_order
from .private_groups import PrivateGroups
from .second_optimizer import SecondOptimizer

Squares = list[tuple[tuple[Ranks, ...], torch.Tensor]]  # squared norms, each with its split


class Sync:
    """Its constructor, start(), begin(), step(), set_ramp_steps() and any_rank() are collective.

    Attributes:
        feed: gives the engines their gradients, if they have buckets.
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
    ) -> None:
        """`engine_buckets` is Bucket's. With `private` groups, the engines run beside the model."""
        self.replicas, self.parts, self.audit = replicas, parts, audit
        self.local, self.ranks_per_node = local, ranks_per_node
        self.second: list[SecondOptimizer] = []
        self._within, between = None, replicas.group
        if private is not None:
            self._within, between = private.within, private.between
        elif ranks_per_node > 1:
            device = replicas.memory.device
            self._within, between = topology.subgroups(replicas.group, ranks_per_node, device)
        one_group = between in (None, dist.group.WORLD) and not parts.groups
        if overlap_masks is None:
            overlap_masks = one_group or private is not None
        self._overlap_masks = overlap_masks
        model = local.rank_local.model
        order = None if engine_buckets == 0 else in_forward_order(parameters, model)
        self.buckets = [
            Bucket(members, between, self._within, engine_buckets)
            for members in sort_into_buckets(parameters, order)
        ]
        self.feed = None if order is None else Feed(self.buckets, order, private)
        self._comm = self.buckets[0].comm  # also carries the control message

    def start(self, options: dict[str, Any], settings: Sequence[Settings]) -> None:
        """Makes the engines, and gives all ranks rank 0's weights."""
        self._comm.connect(pairwise=True)
        if self._within is not None:
            Communicator(self._within, self._comm.memory.device).connect(pairwise=False)
        if self._comm.group is not self.replicas.group:
            self.replicas.connect(pairwise=False)
        error = None
        try:
            for bucket in self.buckets:
                bucket.start_engine(options, settings)
        except (RuntimeError, ValueError) as e:
            if self._within is None:
                raise
            error = e
        if self._within is not None:  # options can be valid for some slices only
            expect_agreement([self.replicas.group], {}, error)
        for bucket in self.buckets:
            bucket.broadcast_weights(self.replicas)

    def add_second(self, optimizer: SecondOptimizer) -> None:
        self.parts.include(optimizer.parameters())
        self.second.append(optimizer)

    @property
    def in_step(self) -> bool:
        """Whether the engines have gradients of a step that is yet to be taken."""
        return self.feed is not None and self.feed.in_step

    def settle(self, needs_state: str | None = None) -> None:
        """Waits for the worker; call it before touching an engine. `needs_state` names an
        operation that is refused in the middle of a step."""
        if needs_state and self.in_step:
            raise RuntimeError(
                f"scape: with overlap_backward, {needs_state} is not possible between a backward "
                "pass and step(), where part of the gradient is on its way; do it after step()"
            )
        if self.feed is not None:
            self.feed.worker.wait()

    def begin(
        self, settings: Sequence[Settings], max_norm: float, scale: torch.Tensor | None
    ) -> None:
        """Lets `feed` take gradients. step() calls it if nothing else has."""
        if self.feed is not None and not self.feed.in_step:
            self.feed.begin(settings, max_norm, scale, self.audit.is_next_due())

    def step(
        self, settings: Sequence[Settings], max_norm: float, scale: torch.Tensor | None, resets: int
    ) -> None:
        """`scale` is GradScaler's. `resets` counts the parameters reset since the last step."""
        buckets, feed = self.buckets, self.feed
        used = self._collect(settings, max_norm, scale)
        second = [s for s in self.second if s.join_step(max_norm > 0 or scale is not None)]
        if 0 < max_norm < math.inf and len(second) < len(self.second):
            self.audit.warn(
                "max_grad_norm does not clip the second optimizer's gradients, because its step "
                "comes first; call scape's first"
            )
        moves = [
            p.placeholder
            or ((has or (p.listed and p.tensor.requires_grad)) and settings[p.group].lr > 0)
            for p, has in zip((p for bucket in buckets for p in bucket.parameters), used)
        ]
        control = Control(used, moves, (max_norm, resets), settings, self._comm.memory.device)
        self._start_maximum(control.message)
        if feed is None:
            self._follow_densities(control, settings)
        else:
            feed.in_step = False
        for bucket in buckets:
            bucket.set_arguments(settings, scale)
            bucket.check()
            if feed is not None:  # with buckets, only this tells whether the step is skipped
                bucket.reduce()
        self._comm.wait()  # a rank alone did not
        self.audit.note_hyperparameters(control.differences())

        squares = [item for s in second for item in s.squares(scale).items()]
        if self.local.parameters:
            squares.append(((), self.local.square(scale)))
        self._share_skip(squares)
        for s in self.second:
            s.note_step(buckets[0].engine.nonfinite)
        sizes = [len(bucket.parameters) for bucket in buckets]
        flags = list(zip(buckets, control.used.split(sizes), control.moves.split(sizes)))
        for (bucket, has, _), first in zip(flags, accumulate([0, *sizes])):
            if feed is None:
                bucket.reduce()
            bucket.count_step(has, used[first : first + len(has)])
        if max_norm > 0:
            self._share_norm(squares)
        if squares:
            self._step_dense(second, settings, max_norm, scale)

        for bucket, has, moving in flags:
            still: list[int] = []
            if not all(moves):  # else none is still, and the host need not wait for the flags
                still = [i for i, flag in enumerate(moving.tolist()) if not flag]
            frozen = [i for i, flag in zip(still, has[still].tolist()) if not flag] if still else []
            bucket.update(frozen, still, wait_for_masks=not self._overlap_masks)
        if feed is not None:
            feed.select(wait_for_masks=not self._overlap_masks)

    def _collect(
        self, settings: Sequence[Settings], max_norm: float, scale: torch.Tensor | None
    ) -> list[bool]:
        """Brings in and audits the gradients. Returns which parameters have one."""
        for bucket in self.buckets:
            bucket.table.expect_unchanged()
        if self.feed is None:
            used = [has for bucket in self.buckets for has in bucket.collect()]
            gradients = [g for bucket in self.buckets for g in bucket.gradients]
        else:
            self.begin(settings, max_norm, scale)
            used, gradients = self.feed.finish(scale)
        for bucket in self.buckets:
            bucket.engine.set_max_norm(max_norm)
        self.replicas.received = 0
        self.audit.before_step(gradients, any(used) or bool(self.local.with_gradient()))
        return used

    def _step_dense(
        self,
        second: Sequence[SecondOptimizer],
        settings: Sequence[Settings],
        max_norm: float,
        scale: torch.Tensor | None,
    ) -> None:
        """Clips the gradients that are in no bucket, and updates the rank-local parameters."""
        factor = None
        if max_norm > 0:
            factor = (max_norm / self.gradient_norm()).clamp(max=1).nan_to_num(1)
            for s in second:
                s.scale(factor)
        if scale is not None:
            factor = scale.reciprocal() if factor is None else factor / scale
        self.local.step(settings, factor, self.buckets[0].engine.nonfinite)

    def set_ramp_steps(self, steps: int) -> None:
        self.settle("a change of the sparsity warm-up")
        for bucket in self.buckets:
            bucket.engine.set_ramp_steps(steps)

    def any_rank(self, flag: torch.Tensor) -> None:
        """Makes a flag nonzero on all ranks and in all parts of the model if it is on one."""
        self._start_maximum(flag)
        self._comm.wait()
        self.parts.add(flag)

    def gradient_norm(self) -> torch.Tensor:
        return self.buckets[0].engine.squared_norm[0].sqrt().float()

    def report(self) -> dict[str, float]:
        self.settle()
        reports = [bucket.report() for bucket in self.buckets]
        report = dict(reports[0])
        for key in [key for key in report if key.endswith(("_ms", "bytes"))]:
            report[key] = sum(r[key] for r in reports)
        report["bytes"] += self.replicas.received
        lengths = [sum(p.length for p in bucket.parameters) for bucket in self.buckets]
        total = sum(lengths)
        if len(reports) > 1 and total > 0:
            sent = sum(r["density"] * length for r, length in zip(reports, lengths))
            report["density"] = sent / total
        return report

    def memory(self) -> dict[str, int]:
        self.settle()
        parts = [bucket.memory() for bucket in self.buckets]
        total = {key: sum(part[key] for part in parts) for key in parts[0]}
        total["shard"] += self.local.nbytes()
        return total

    def _start_maximum(self, values: torch.Tensor) -> None:
        """Over all replicas, in place. It is complete after the next self._comm.wait()."""
        self._comm.any_rank(values)
        if self._within is not None:
            self._comm.wait()  # two groups must not run at once
            self._reduce_within_node(values, dist.ReduceOp.MAX)

    def _reduce_within_node(self, values: torch.Tensor, operation: Any) -> None:
        if self._within is not None:
            with explain_errors():
                dist.all_reduce(values, operation, group=self._within)

    def _follow_densities(self, control: Control, settings: Sequence[Settings]) -> None:
        """Densities decide the sizes of messages, so they change only if all ranks agree."""
        changed = [b for b in self.buckets if b.has_other_densities(settings)]
        if changed:
            self._comm.wait()
            if all(option != "density" for option, _ in differing(control.differences())):
                for bucket in changed:
                    bucket.engine.set_spans(bucket.spans(settings))

    def _share_skip(self, second: Squares) -> None:
        """Makes all skip if one bucket does, or if a norm outside the buckets is not finite."""
        flags = [bucket.engine.nonfinite for bucket in self.buckets]
        if len(flags) > 1 or second or self.parts.groups or self._within is not None:
            total = flags[0].clone()
            for other in [*flags[1:], *(~square.isfinite() for _, square in second)]:
                total += other
            self._reduce_within_node(total, dist.ReduceOp.SUM)
            self.parts.add(total)
            for flag in flags:
                flag.copy_(total)

    def _share_norm(self, second: Squares) -> None:
        """Gives every bucket the whole model's squared norm."""
        own = [(bucket.split, bucket.engine.squared_norm) for bucket in self.buckets]
        for _, square in own:
            self._reduce_within_node(square, dist.ReduceOp.SUM)
        if len(own) > 1 or second or self.parts.groups:
            splits, squares = zip(*own, *second)
            total = self.parts.squared_norm(squares, splits)
            for _, square in own:
                square.copy_(total)
