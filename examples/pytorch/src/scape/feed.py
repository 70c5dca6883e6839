# SPDX-License-Identifier: Apache-2.0
"""Hands gradients to engines that send in buckets, one gradient at a time."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch

from .audit import checksum
from .bucket import Bucket
from .communicator import Communicator, explain_errors
from .control import Control, differing
from .groups import Settings
from .parameters import Parameter
from .private_groups import PrivateGroups
from .worker import Worker, worker_beside


class Feed:
    """A step is begin(), any add() and close(), finish(), the engines' own step, and select().

    Methods take parameters by their place in `parameters`, which is in forward order. The engines
    learn that a parameter is closed only once all later ones are. So all ranks start the same
    collectives in the same order, whatever order their gradients arrive in.

    Attributes:
        in_step: true from begin() until the engines take over.
        closed: per parameter, whether this step takes no more gradients for it.
        places: of the parameters that the groups list, by the id of their tensors. Tied ones are
            left out: the trainer has yet to sum their gradients, which finish() takes.
        scale: the loss scale of this step's gradients.
    """

    def __init__(
        self, buckets: list[Bucket], parameters: list[Parameter], groups: PrivateGroups | None
    ) -> None:
        """With `groups`, the buckets' own, it works beside the model and frees the gradients."""
        self._buckets, self.parameters, self._groups = buckets, parameters, groups
        self._device = buckets[0].table.device
        self.worker = Worker() if groups is None else worker_beside(self._device)
        self._comm = Communicator(buckets[0].comm.group, self._device)
        slots = {p: (bucket, i) for bucket in buckets for i, p in enumerate(bucket.parameters)}
        self._slots = [slots[p] for p in parameters]
        self.in_step = False
        self.closed: list[bool] = []
        self.places: dict[int, int] = {}
        self.scale: torch.Tensor | None = None
        self._audited: list[torch.Tensor] = []

    def begin(
        self, settings: Sequence[Settings], max_norm: float, scale: torch.Tensor | None, audit: bool
    ) -> None:
        """With `audit`, finish() returns what Audit needs of the gradients."""
        for bucket in self._buckets:
            bucket.table.expect_unchanged()
        self._follow_densities(settings)
        self.scale = None if scale is None else scale.to(self._device, copy=True).reshape(1)
        self.worker.submit(partial(self._begin, max_norm, self.scale), self.scale)
        self._settings, self._audit = settings, audit
        self._audited = []
        if audit and self._groups is not None:  # checksums stand in for the gradients
            self._audited = [torch.zeros(len(self._slots), dtype=torch.int64, device=self._device)]
        early = (k for k, p in enumerate(self.parameters) if p.listed and p.tied is None)
        self.places = {id(self.parameters[k].tensor): k for k in early}
        self.closed, self._used = [False] * len(self.parameters), set[Parameter]()
        self._turn = len(self.parameters) - 1
        self.in_step = True
        if self._groups is not None:
            self._groups.mark(in_step=True)

    def take(self, k: int) -> torch.Tensor:
        """A parameter's gradient, as add() needs it."""
        bucket, i = self._slots[k]
        gradient = bucket.table.gradient(i)
        self.parameters[k].tensor.grad = None
        return gradient

    def add(self, k: int, gradient: torch.Tensor, last: bool) -> None:
        """Leaves `gradient` as it is."""
        p, now = self.parameters[k], last and k == self._turn
        if self._audit and self._groups is None:
            self._audited.append(gradient)
        if self._settings[p.group].maximize:
            gradient = -gradient
        self.worker.submit(partial(self._add, k, gradient, now), gradient)
        self._used.add(p)
        self._turn -= now
        if last:
            self.close([k])

    def close(self, places: Sequence[int]) -> None:
        for k in places:
            self.closed[k] = True
        first = self._turn
        while self._turn >= 0 and self.closed[self._turn]:
            self._turn -= 1
        if self._turn < first:
            self.worker.submit(partial(self._close, range(first, self._turn, -1)))

    def finish(self, scale: torch.Tensor | None) -> tuple[list[bool], list[torch.Tensor]]:
        """Adds what is still in `grad` and has the loss scale `scale`, and waits for the worker.
        Returns which parameters had a gradient, in the buckets' order, and what to audit."""
        for p, closed in zip(self.parameters, self.closed):
            if closed and p.listed and p.tensor.grad is not None:
                raise RuntimeError(
                    f"scape: parameter '{p.name}' got a gradient after its own was sent. With "
                    "overlap_backward, remove DistributedDataParallel, and set gradients before "
                    "the backward pass or run that under opt.no_sync()"
                )
        if self._turn >= 0:
            self._add_remaining(self.scale if scale is None else None)
        self.worker.wait()
        self._comm.wait()
        used = [p.listed and p in self._used for b in self._buckets for p in b.parameters]
        audited, self._audited, self._audit = self._audited, [], False
        return used, audited

    def select(self, wait_for_masks: bool) -> None:
        """Starts the top-k and the all-gather of the next masks."""
        self.worker.submit(partial(self._select, wait_for_masks))
        if wait_for_masks:
            self.worker.wait()

    def _add_remaining(self, factor: torch.Tensor | None) -> None:
        found = {
            p: gradient
            for bucket in self._buckets
            for p, gradient, has in zip(bucket.parameters, *bucket.table.gradients())
            if has
        }
        for k in range(self._turn, -1, -1):
            if (gradient := found.pop(self.parameters[k], None)) is None:
                self.close([k])
                continue
            self.add(k, gradient if factor is None else gradient * factor[0], last=True)
            if self._groups is not None:
                self.parameters[k].tensor.grad = None

    def _follow_densities(self, settings: Sequence[Settings]) -> None:
        """Densities decide the sizes of messages, so they change only if all ranks agree."""
        control = Control([], [], (0, 0), settings, self._device)
        self.worker.submit(partial(self._compare, control), control.message)
        if changed := [b for b in self._buckets if b.has_other_densities(settings)]:
            self.worker.wait()
            self._comm.wait()
            if all(option != "density" for option, _ in differing(control.differences())):
                for bucket in changed:
                    bucket.engine.set_spans(bucket.spans(settings))

    # The worker runs these.

    def _compare(self, control: Control) -> None:
        self._buckets[0].comm.received = 2 * control.message.nbytes
        for bucket in self._buckets[1:]:
            bucket.comm.received = 0
        with explain_errors():
            self._comm.any_rank(control.message)

    def _begin(self, max_norm: float, scale: torch.Tensor | None) -> None:
        for bucket in self._buckets:
            bucket.begin(max_norm, scale)

    def _add(self, k: int, gradient: torch.Tensor | None, last: bool) -> None:
        bucket, i = self._slots[k]
        if self._audit and self._groups is not None and gradient is not None:
            self._audited[0][k] = checksum(gradient)
        with explain_errors():
            bucket.add_gradient(i, gradient, last)

    def _close(self, places: range) -> None:
        for k in places:
            self._add(k, None, last=True)

    def _select(self, wait_for_masks: bool) -> None:
        with explain_errors():
            for bucket in self._buckets:
                bucket.select(wait_for_masks)
        if self._groups is not None:
            self._groups.mark(in_step=False)
