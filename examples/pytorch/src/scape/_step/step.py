# SPDX-License-Identifier: Apache-2.0
"""One step of one or several optimizers: its collectives, their order, and what all share."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

import torch

from .._comm.topology import Ranks
from .._model.groups import Settings
from .agreement import StepAgreement, differing
from .replica import Replica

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
    for request in requests:
        _expect_usable(request.replica, flush, alone=len(requests) == 1)
    steps = [_Step(*request, max_norm, scale, flush) for request in requests]
    parts = requests[0].replica.parts
    engines = [
        parameter_set.engine
        for request in requests
        for parameter_set in request.replica.parameter_sets
    ]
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


def _expect_usable(replica: Replica, flush: bool, alone: bool) -> None:
    """Refuses tensors that are not in memory, before any optimizer of the step has changed."""
    for parameter_set in replica.parameter_sets:
        parameter_set.table.expect_unchanged()
        if replica.feed is not None or not alone:  # else collect() comes first, and checks them
            parameter_set.table.expect_gradients()
    if not flush:
        replica.local.expect_unchanged()
        replica.audit.expect_buffers()
        for second in replica.second:
            second.expect_usable()


class _Step:
    """The constructor brings in and checks the gradients. All methods are collective."""

    def __init__(
        self,
        replica: Replica,
        settings: Sequence[Settings],
        resets: int,
        max_norm: float,
        scale: torch.Tensor | None,
        flush: bool,
    ) -> None:
        self._replica, self._settings, self._max_norm, self._scale = (
            replica,
            settings,
            max_norm,
            scale,
        )
        parameter_sets, feed = replica.parameter_sets, replica.feed
        self._flush, self._others = flush, [] if flush else replica.second
        self._used = self._collect()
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
        self._all_move = all(moves)
        control = StepAgreement(
            self._used, moves, (max_norm, resets), settings, replica.comm.memory.device
        )
        replica.start_maximum(control.message)
        if feed is None:
            self._follow_densities(control)
            self._announce_flush()
        else:
            feed.in_step = False
        for parameter_set in parameter_sets:
            parameter_set.set_arguments(settings, scale)
            parameter_set.check()
            if feed is not None:  # with buckets, only this tells whether the step is skipped
                parameter_set.reduce()
        replica.comm.wait()  # a rank alone did not
        replica.audit.note_hyperparameters(control.differences())

        self._squares: Squares = [item for s in self._second for item in s.squares(scale).items()]
        if replica.local.parameters:
            self._squares.append(((), replica.local.square(scale)))
        sizes = [len(parameter_set.parameters) for parameter_set in parameter_sets]
        self._flags = list(
            zip(parameter_sets, control.used.split(sizes), control.moves.split(sizes))
        )

    def is_one_engine(self) -> bool:
        """Whether the only engine's norm and skip flag are those of the whole model."""
        replica = self._replica
        others = self._squares or replica.parts.groups or replica.ranks_per_node > 1
        return len(replica.parameter_sets) == 1 and not others

    def nonfinite(self) -> torch.Tensor:
        """Nonzero if a bucket of this stage skips, or if a norm outside them is not finite."""
        first, *flags = (
            parameter_set.engine.nonfinite for parameter_set in self._replica.parameter_sets
        )
        total = first.clone()
        for other in [*flags, *(~square.isfinite() for _, square in self._squares)]:
            total += other
        self._replica.sum_within_node(total)
        self._replica.parts.add_within_stage(total)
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
            if replica.feed is None:
                parameter_set.reduce()
            parameter_set.count_step(has, self._used[first : first + len(has)])

    def squared_norm(self) -> torch.Tensor:
        """This stage's term of the whole model's. The stages that share a tensor count it once."""
        own: Squares = []
        for parameter_set in self._replica.parameter_sets:
            square = parameter_set.engine.squared_norm
            self._replica.sum_within_node(square)
            own.append(
                (
                    parameter_set.split,
                    square if parameter_set.tied is None else square / parameter_set.tied.size(),
                )
            )
        splits, squares = zip(*own, *self._squares)
        return self._replica.parts.squared_norm(squares, splits)

    def update(self) -> None:
        replica = self._replica
        if self._squares:
            self._step_dense()
        for parameter_set, has, moving in self._flags:
            still: list[int] = []
            if not self._all_move:  # else none is still, and the host need not wait for the flags
                still = [i for i, flag in enumerate(moving.tolist()) if not flag]
            frozen = [i for i, flag in zip(still, has[still].tolist()) if not flag] if still else []
            parameter_set.update(frozen, still, wait_for_masks=not replica.overlap_masks)
        if replica.feed is not None:
            replica.feed.select(wait_for_masks=not replica.overlap_masks)

    def _collect(self) -> list[bool]:
        """Brings in and audits the gradients. Returns which parameters have one."""
        replica = self._replica
        if replica.feed is None:
            used = [
                has for parameter_set in replica.parameter_sets for has in parameter_set.collect()
            ]
            gradients = [
                g for parameter_set in replica.parameter_sets for g in parameter_set.gradients
            ]
        else:
            replica.begin(self._settings, self._max_norm, self._scale)
            self._announce_flush()
            used, gradients = replica.feed.finish(self._scale)
        for parameter_set in replica.parameter_sets:
            parameter_set.engine.set_max_norm(self._max_norm)
        replica.replicas.received = 0
        if not self._flush:
            replica.audit.before_step(gradients, any(used) or bool(replica.local.with_gradient()))
        return used

    def _announce_flush(self) -> None:
        """Call it after a change of densities, which replaces the engines."""
        if self._flush:
            self._replica.settle()
            for parameter_set in self._replica.parameter_sets:
                parameter_set.engine.core.flush_next(parameter_set.engine.stream())

    def _follow_densities(self, control: StepAgreement) -> None:
        """Densities decide the sizes of messages, so they change only if all ranks agree."""
        changed = [b for b in self._replica.parameter_sets if b.has_other_densities(self._settings)]
        if changed:
            self._replica.comm.wait()
            if all(option != "density" for option, _ in differing(control.differences())):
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
