# SPDX-License-Identifier: Apache-2.0
"""Parameters of one dtype and one sharding, with their C++ optimizer."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Any

import torch
import torch.distributed as dist

from .communicator import Communicator, explain_errors
from .engine import Engine, Span
from .groups import Settings
from .node import Node
from .parallel import split_ranks
from .parameters import Parameter
from .tensor_table import TensorTable, elements


def sort_into_buckets(parameters: Sequence[Parameter]) -> list[list[Parameter]]:
    """A replicated tensor must not compete in a top-k with split ones: its copies would part."""
    buckets: dict[object, list[Parameter]] = {}
    for p in parameters:
        buckets.setdefault((p.tensor.dtype, split_ranks(p.tensor)), []).append(p)
    # What has an odd length is last, and all others are aligned in the layout.
    return [sorted(bucket, key=lambda p: p.length % 64 != 0) for bucket in buckets.values()]


def _distinct(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """A script may give two parameters one gradient."""
    return [*{tensor.data_ptr(): tensor for tensor in tensors if tensor.numel()}.values()]


class Bucket:
    """Methods take parameters by their index in `parameters`.

    Attributes:
        gradients: this rank's own, from collect() to update(); empty tensors stand for zeros.
        withheld: the frozen parameters whose master weights may be ahead of the model.
    """

    def __init__(
        self,
        parameters: list[Parameter],
        between: dist.ProcessGroup | None,
        within: dist.ProcessGroup | None,
    ) -> None:
        """`between` syncs sparsely. `within` is this rank's node, for hierarchical sync."""
        self.parameters = parameters
        self.split = split_ranks(parameters[0].tensor)
        self.table = TensorTable(parameters)
        self.node = None if within is None else Node(within, self.table)
        self.comm = Communicator(between, self.table.device)
        self.withheld: set[int] = set()
        self.gradients: list[torch.Tensor] = []
        self._whole: list[torch.Tensor] = []  # the weights, during a step
        self._synced: list[torch.Tensor] = []  # of these, what this rank syncs sparsely
        self._lengths = self.node.lengths if self.node else [p.length for p in parameters]
        self._offsets = [0, *accumulate(self._lengths)]
        self._missing: list[int] = []
        self._negated: list[torch.Tensor] = []

    def start_engine(self, options: dict[str, Any], groups: Sequence[Settings]) -> None:
        self.engine = Engine(self.comm, self.spans(groups), self.table.dtype, options)

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def broadcast_weights(self, replicas: Communicator) -> None:
        """Collective. From rank 0."""
        weights = self.table.weights()
        for tensor in weights:
            replicas.broadcast(elements(tensor))
        self.table.write_back(weights, after_step=False)

    def replace(self, i: int, tensor: torch.Tensor) -> None:
        """Puts another tensor of the same kind in a parameter's place."""
        if self.node:
            self.node.flat.release(i)
        self.parameters[i].tensor = tensor
        if self.node:
            self.node.flat.watch(i)

    def spans(self, groups: Sequence[Settings]) -> list[Span]:
        return [
            Span(p.saved_name, length, p.tensor.dim() > 1, groups[p.group].density)
            for p, length in zip(self.parameters, self._lengths)
        ]

    def has_other_densities(self, groups: Sequence[Settings]) -> bool:
        pairs = zip(self.parameters, self.engine.spans)
        return any(groups[p.group].density != span.density for p, span in pairs)

    def collect(self) -> list[bool]:
        """Begins a step. Returns which parameters have a gradient."""
        self.comm.received = 0
        gradients, used = self.table.gradients()
        self.gradients = self.node.flat.collect(gradients) if self.node else gradients
        self._whole = self.table.weights()
        self._synced = self.node.own_parts(self._whole) if self.node else self._whole
        self._missing = [i for i, has in enumerate(used) if not has]
        return used

    def set_arguments(self, groups: Sequence[Settings], scale: torch.Tensor | None) -> None:
        """`scale` is GradScaler's."""
        engine = self.engine
        if self.table.dtype == torch.float16:  # a division in place would underflow
            engine.divisor[:] = 1 if scale is None else scale
        elif scale is not None and (scaled := _distinct(self.gradients)):
            torch._foreach_div_(scaled, scale.reshape(()))
        rows = [array("f", group[:5]).tobytes() for group in groups]
        data = bytearray().join([rows[p.group] for p in self.parameters])
        values = torch.frombuffer(data, dtype=torch.float32).view(-1, 5)
        values = values.to(self.table.device, non_blocking=True)
        engine.arguments.copy_(values[:, :2])
        engine.settings[:, :3] = values[:, 2:]
        pairs = zip(self.parameters, self.gradients)
        self._negated = _distinct(gradient for p, gradient in pairs if groups[p.group].maximize)

    def check(self) -> None:
        for gradient in self._negated:
            gradient.neg_()
        if self.node:
            self.node.reduce_scatter()
        weights = [tensor.data_ptr() for tensor in self._synced]
        gradients = [g.data_ptr() for g in (self.node.means if self.node else self.gradients)]
        self.engine.core.check(weights, gradients, self.engine.stream())

    def reduce(self, used: torch.Tensor) -> None:
        """`used` marks the parameters with a gradient on any rank. For the others the step does not
        count, as with torch.optim."""
        engine = self.engine
        engine.core.reduce(engine.stream())
        engine.settings[:, 3] = used
        if self._missing:
            idle = ((used == 0) & (engine.nonfinite == 0)).to(engine.ages.dtype)
            for i in self._missing:
                for state, _ in self._owned(i):
                    engine.ages[state].sub_(idle[i])

    def update(self, frozen: Sequence[int], still: Sequence[int], wait_for_masks: bool) -> None:
        """The `still` parameters, which include the `frozen` ones, keep their bits. What error
        feedback has yet to deliver to them goes into their master weights."""
        engine = self.engine
        if not engine.weight_residual_kept:
            frozen = still = ()  # nothing is ever late
        thawed = sorted(self.withheld.difference(still))
        if thawed and engine.nonfinite.item() == 0:
            for i in thawed:
                self._catch_up(i)
        self.withheld.update(i for i in frozen if engine.spans[i].sparse)
        before = {i: self._weights(i).clone() for i in still if engine.has_moved}

        density = engine.core.update(engine.stream())
        engine.has_moved |= len(still) < len(self.parameters)
        for i, old in before.items():
            for state, own in self._owned(i):
                engine.weight_residual[state] += self._weights(i)[own].float() - old[own]
            self._weights(i).copy_(old)
        if wait_for_masks:
            engine.core.wait_for_masks(engine.stream())
        if self.node:
            self.node.all_gather(self._whole, density)
        for gradient in self._negated:
            gradient.neg_()
        self.table.write_back(self._whole, after_step=True)
        self.gradients, self._negated, self._whole, self._synced = [], [], [], []  # frees them

    def forget(self, i: int) -> None:
        """Gives a parameter the state of a new optimizer."""
        engine = self.engine
        for state, _ in self._owned(i):
            for values in (engine.first_moment, engine.second_moment, engine.ages):
                values[state] = 0
        engine.steps[i] = 0
        engine.clear_residual(slice(self._offsets[i], self._offsets[i + 1]))

    def synced(self, i: int) -> slice:
        """The elements of a parameter, in the order of its memory, that this rank's engine has."""
        first = min(self.node.skipped[i], self.parameters[i].length) if self.node else 0
        return slice(first, first + self._lengths[i])

    def pieces(self, i: int) -> list[tuple[slice, slice]]:
        """The runs of a parameter that this rank owns: in the engine's moments and ages, and in
        the whole parameter, in the order of its memory."""
        first = self.synced(i).start
        runs = self._owned(i)
        return [(state, slice(first + own.start, first + own.stop)) for state, own in runs]

    def report(self) -> dict[str, float]:
        report = {**self.engine.core.report(self.engine.stream()), "bytes": self.comm.received}
        return {**report, **self.node.report()} if self.node else report

    def memory(self) -> dict[str, int]:
        parts = self.engine.memory()
        parts["scratch"] += self.table.copied_bytes()
        if self.node:
            parts["scratch"] += self.node.scratch_bytes()
        return parts

    def _owned(self, i: int) -> list[tuple[slice, slice]]:
        """Like pieces(), but second in _weights(i)."""
        return self.engine.owned(self._offsets[i], self._offsets[i + 1])

    def _weights(self, i: int) -> torch.Tensor:
        """The elements of a parameter that this rank syncs sparsely."""
        return elements(self._synced[i])

    def _catch_up(self, i: int) -> None:
        """Collective. Sets a parameter to its master weights with one dense all-reduce."""
        weights, runs = self._weights(i), self._owned(i)
        master = torch.zeros_like(weights, dtype=torch.float32)
        for state, own in runs:
            master[own] = weights[own] + self.engine.weight_residual[state]
        self.comm.received += 2 * master.nbytes
        with explain_errors():
            dist.all_reduce(master, group=self.comm.group)
        weights.copy_(master)
        for state, own in runs:
            self.engine.weight_residual[state] = master[own] - weights[own]
        self.withheld.remove(i)
