# SPDX-License-Identifier: Apache-2.0
"""One step of one or several optimizers: its collectives, their order, and what all share."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

import torch
import torch.distributed as dist

from .control import Control, differing
from .groups import Settings
from .parallel import Ranks
from .sync import Sync

Squares = list[tuple[tuple[Ranks, ...], torch.Tensor]]  # squared norms, each with its split


class Request(NamedTuple):
    """One optimizer's share of a step. `resets` counts its parameters reset since the last one."""

    sync: Sync
    settings: Sequence[Settings]
    resets: int


def take_step(
    requests: Sequence[Request], max_norm: float, scale: torch.Tensor | None, flush: bool
) -> None:
    """Collective. All optimizers get one norm and one decision to skip. Only the first needs to
    exist on every pipeline stage. `scale` is GradScaler's. A `flush` has no gradients, sends every
    coordinate, and leaves second optimizers alone."""
    for request in requests:
        _expect_usable(request.sync, flush, alone=len(requests) == 1)
    steps = [_Step(*request, max_norm, scale, flush) for request in requests]
    parts = requests[0].sync.parts
    engines = [bucket.engine for request in requests for bucket in request.sync.buckets]
    shares = len(steps) > 1 or not steps[0].is_one_engine()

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


def _expect_usable(sync: Sync, flush: bool, alone: bool) -> None:
    """Refuses tensors that are not in memory, before any optimizer of the step has changed."""
    for bucket in sync.buckets:
        bucket.table.expect_unchanged()
        if sync.feed is not None or not alone:  # else collect() comes first, and checks them
            bucket.table.expect_gradients()
    if not flush:
        sync.local.expect_unchanged()
        sync.audit.expect_buffers()
        for second in sync.second:
            second.expect_usable()


class _Step:
    """The constructor brings in and checks the gradients. All methods are collective."""

    def __init__(
        self,
        sync: Sync,
        settings: Sequence[Settings],
        resets: int,
        max_norm: float,
        scale: torch.Tensor | None,
        flush: bool,
    ) -> None:
        self._sync, self._settings, self._max_norm, self._scale = sync, settings, max_norm, scale
        buckets, feed = sync.buckets, sync.feed
        self._flush, self._others = flush, [] if flush else sync.second
        self._used = self._collect()
        self._second = [s for s in self._others if s.join_step(max_norm > 0 or scale is not None)]
        if 0 < max_norm < math.inf and len(self._second) < len(self._others):
            sync.audit.warn(
                "max_grad_norm does not clip the second optimizer's gradients, because its step "
                "comes first; call scape's first"
            )
        running = [flush or group.lr > 0 for group in settings]
        moves = [
            p.placeholder or ((has or (p.listed and p.tensor.requires_grad)) and running[p.group])
            for p, has in zip((p for bucket in buckets for p in bucket.parameters), self._used)
        ]
        self._all_move = all(moves)
        control = Control(self._used, moves, (max_norm, resets), settings, sync.comm.memory.device)
        sync.start_maximum(control.message)
        if feed is None:
            self._follow_densities(control)
            self._announce_flush()
        else:
            feed.in_step = False
        for bucket in buckets:
            bucket.set_arguments(settings, scale)
            bucket.check()
            if feed is not None:  # with buckets, only this tells whether the step is skipped
                bucket.reduce()
        sync.comm.wait()  # a rank alone did not
        sync.audit.note_hyperparameters(control.differences())

        self._squares: Squares = [item for s in self._second for item in s.squares(scale).items()]
        if sync.local.parameters:
            self._squares.append(((), sync.local.square(scale)))
        sizes = [len(bucket.parameters) for bucket in buckets]
        self._flags = list(zip(buckets, control.used.split(sizes), control.moves.split(sizes)))

    def is_one_engine(self) -> bool:
        """Whether the only engine's norm and skip flag are those of the whole model."""
        sync = self._sync
        others = self._squares or sync.parts.groups or sync.ranks_per_node > 1
        return len(sync.buckets) == 1 and not others

    def nonfinite(self) -> torch.Tensor:
        """Nonzero if a bucket of this stage skips, or if a norm outside them is not finite."""
        first, *flags = (bucket.engine.nonfinite for bucket in self._sync.buckets)
        total = first.clone()
        for other in [*flags, *(~square.isfinite() for _, square in self._squares)]:
            total += other
        self._sync.reduce_within_node(total, dist.ReduceOp.SUM)
        self._sync.parts.add_within_stage(total)
        return total

    def reduce(self) -> None:
        """Call it once the engines' skip flags are final."""
        sync = self._sync
        for s in self._others:
            s.note_step(sync.buckets[0].engine.nonfinite)
        firsts = accumulate([0, *(len(bucket.parameters) for bucket in sync.buckets)])
        for (bucket, has, _), first in zip(self._flags, firsts):
            if sync.feed is None:
                bucket.reduce()
            bucket.count_step(has, self._used[first : first + len(has)])

    def squared_norm(self) -> torch.Tensor:
        """This stage's term of the whole model's. The stages that share a tensor count it once."""
        own: Squares = []
        for bucket in self._sync.buckets:
            square = bucket.engine.squared_norm
            self._sync.reduce_within_node(square, dist.ReduceOp.SUM)
            own.append(
                (bucket.split, square if bucket.tied is None else square / bucket.tied.size())
            )
        splits, squares = zip(*own, *self._squares)
        return self._sync.parts.squared_norm(squares, splits)

    def update(self) -> None:
        sync = self._sync
        if self._squares:
            self._step_dense()
        for bucket, has, moving in self._flags:
            still: list[int] = []
            if not self._all_move:  # else none is still, and the host need not wait for the flags
                still = [i for i, flag in enumerate(moving.tolist()) if not flag]
            frozen = [i for i, flag in zip(still, has[still].tolist()) if not flag] if still else []
            bucket.update(frozen, still, wait_for_masks=not sync.overlap_masks)
        if sync.feed is not None:
            sync.feed.select(wait_for_masks=not sync.overlap_masks)

    def _collect(self) -> list[bool]:
        """Brings in and audits the gradients. Returns which parameters have one."""
        sync = self._sync
        if sync.feed is None:
            used = [has for bucket in sync.buckets for has in bucket.collect()]
            gradients = [g for bucket in sync.buckets for g in bucket.gradients]
        else:
            sync.begin(self._settings, self._max_norm, self._scale)
            self._announce_flush()
            used, gradients = sync.feed.finish(self._scale)
        for bucket in sync.buckets:
            bucket.engine.set_max_norm(self._max_norm)
        sync.replicas.received = 0
        if not self._flush:
            sync.audit.before_step(gradients, any(used) or bool(sync.local.with_gradient()))
        return used

    def _announce_flush(self) -> None:
        """Call it after a change of densities, which replaces the engines."""
        if self._flush:
            self._sync.settle()
            for bucket in self._sync.buckets:
                bucket.engine.core.flush_next(bucket.engine.stream())

    def _follow_densities(self, control: Control) -> None:
        """Densities decide the sizes of messages, so they change only if all ranks agree."""
        changed = [b for b in self._sync.buckets if b.has_other_densities(self._settings)]
        if changed:
            self._sync.comm.wait()
            if all(option != "density" for option, _ in differing(control.differences())):
                for bucket in changed:
                    bucket.engine.set_spans(bucket.spans(self._settings))

    def _step_dense(self) -> None:
        """Clips the gradients that are in no bucket, and updates the rank-local parameters."""
        sync, scale, factor = self._sync, self._scale, None
        if self._max_norm > 0:
            factor = (self._max_norm / sync.gradient_norm()).clamp(max=1).nan_to_num(1)
            for s in self._second:
                s.scale(factor)
        if scale is not None:
            factor = scale.reciprocal() if factor is None else factor / scale
        sync.local.step(self._settings, factor, sync.buckets[0].engine.nonfinite)
