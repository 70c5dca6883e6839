# SPDX-License-Identifier: Apache-2.0
"""Parameters of one dtype and one sharding, with their C++ optimizer.

The option `buckets` counts "the engine's buckets": ranges of one set's elements, each sent as soon
as its gradients are complete.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from .._comm.collectives import sum_over
from .._comm.communicator import Communicator
from .._comm.topology import Ranks
from .._model.groups import Settings
from .._model.matrices import Matrices
from .._model.parameters import Parameter
from .._model.tensor_table import TensorTable, elements
from .._torch import internals
from .engine import Engine, Span
from .node_part import NodePart

# By default an engine has so many buckets, unless they would have fewer elements than that.
DEFAULT_BUCKETS, LEAST_BUCKET_LENGTH = 8, 1 << 19


class Held(NamedTuple):
    """The parameters that keep their bits in a step. The `still` ones include the `frozen` ones."""

    frozen: Sequence[int] = ()
    still: Sequence[int] = ()


def sort_into_sets(
    parameters: Sequence[Parameter], order: Sequence[Parameter] | None
) -> list[list[Parameter]]:
    """A replicated tensor must not compete in a top-k with split ones: its copies would part.
    Nor must a tied one, for the same reason. Each list is in the given `order`, if there is one."""
    parameter_sets: dict[object, list[Parameter]] = {}
    for p in parameters:
        parameter_sets.setdefault((p.tensor.dtype, p.split_ranks(), p.tied), []).append(p)
    if order is not None:
        places = {p: k for k, p in enumerate(order)}
        return [
            sorted(parameter_set, key=places.__getitem__)
            for parameter_set in parameter_sets.values()
        ]
    # What has an odd length is last, and all others are aligned in the layout.
    return [
        sorted(parameter_set, key=lambda p: p.length % 64 != 0)
        for parameter_set in parameter_sets.values()
    ]


def _distinct(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """A script may give two parameters one gradient."""
    return [*{tensor.data_ptr(): tensor for tensor in tensors if tensor.numel()}.values()]


class ParameterSet:
    """Methods take parameters by their index in `parameters`.

    An engine with buckets gets its gradients from a GradientQueue, which calls begin(),
    add_gradients(), complete_from() and select(). One without them gets those that collect() finds.

    Attributes:
        gradients: this rank's own, from collect() to update(); empty tensors stand for zeros.
        withheld: the frozen parameters whose master weights may be ahead of the model.
        in_flight: None unless a step is yet to be delivered. Call it once its tail has ended.
    """

    def __init__(
        self,
        parameters: list[Parameter],
        between: dist.ProcessGroup | None,
        within: dist.ProcessGroup | None,
        engine_buckets: int | None,
        divisor: float,
        meshes: Iterable[Ranks] = (),
    ) -> None:
        """`between` syncs sparsely. `within` is this rank's node, for hierarchical sync.
        `engine_buckets` is 0 for none, and None for the default. The step takes the ranks' mean
        gradient, divided by `divisor`. `meshes` are those of ModelParts."""
        self.parameters, self._divisor = parameters, divisor
        self.split, self.tied = parameters[0].split_ranks(), parameters[0].tied
        self.table = TensorTable(parameters)
        if engine_buckets is None:
            length = sum(p.length for p in parameters)
            engine_buckets = min(max(length // LEAST_BUCKET_LENGTH, 1), DEFAULT_BUCKETS)
        self._engine_buckets = engine_buckets
        self.node: NodePart | None = None
        if within is not None:
            has_copies = self.tied is not None or any(ranks not in self.split for ranks in meshes)
            self.node = NodePart(within, self.table, engine_buckets, has_copies)
        self.comm = Communicator(between, self.table.device)
        self.withheld: set[int] = set()
        self.in_flight: Callable[[], Held] | None = None
        self.gradients: list[torch.Tensor] = []
        self._whole: list[torch.Tensor] = []  # the weights, during a step
        self._synced = self.node.slices if self.node else [slice(0, p.length) for p in parameters]
        self._lengths = [own.stop - own.start for own in self._synced]
        self._offsets = [0, *accumulate(self._lengths)]
        self._matrices = [Matrices()] * len(parameters)  # before any group switches damping off
        self._negated: list[torch.Tensor] = []
        self._received = 0  # bytes, in the last step that has ended

    def start_engine(self, options: dict[str, Any], groups: Sequence[Settings]) -> None:
        options = {**options, "buckets": self._engine_buckets}
        node = self.node.core if self.node else None
        if options.get("damping"):
            self._matrices = [p.matrices() for p in self.parameters]
        self.engine = Engine(self.comm, self.spans(groups), self.table.dtype, options, node)

    @property
    def started(self) -> bool:
        return hasattr(self, "engine")

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def interrupt(self, deliver: bool) -> None:
        """Without communication. The model gets what a step has written to copies of its weights,
        and with `deliver` this rank's node part of the changes that have arrived."""
        if not self.started:
            return
        if deliver and self.in_flight is not None and not self.engine.core.awaits_pieces:
            self._apply_changes(self.in_flight())
        self.engine.core.interrupt()
        if self._whole:
            self.table.write_back(self._whole, after_step=True)
        self.in_flight, self.gradients, self._negated, self._whole = None, [], [], []

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def broadcast_weights(self, replicas: Communicator) -> None:
        """Collective. From rank 0."""
        weights = self.table.weights()
        replicas.broadcast_all(map(elements, weights))
        self.table.write_back(weights, after_step=False)

    def replace(self, i: int, tensor: torch.Tensor) -> None:
        """Puts another tensor of the same kind in a parameter's place."""
        self.parameters[i].tensor = tensor

    def spans(self, groups: Sequence[Settings]) -> list[Span]:
        spans = []
        for p, length, found in zip(self.parameters, self._lengths, self._matrices):
            group = groups[p.group]
            matrices = found if group.damping else Matrices()
            spans.append(Span(p.saved_name, length, p.tensor.dim() > 1, group.density, matrices))
        return spans

    def has_other_densities(self, groups: Sequence[Settings]) -> bool:
        """Also true if a group has switched damping off or on, which changes messages too."""
        return any(
            groups[p.group].density != span.density
            or groups[p.group].damping * found.columns != span.matrices.columns
            for p, span, found in zip(self.parameters, self.engine.spans, self._matrices)
        )

    def is_damped(self, i: int) -> bool:
        return self.engine.spans[i].matrices.columns > 0

    def begin(self, max_norm: float, scale: torch.Tensor | None) -> None:
        """Begins a step of an engine with buckets. `scale` is GradScaler's."""
        self.engine.set_max_norm(max_norm)
        self._set_divisor(scale)

    def firsts(self) -> set[int]:
        """The parameters that start a collective once they and all later ones are complete."""
        begins = self.node.begins if self.node else self.engine.boundaries[: -1 : self.comm.size]
        offsets = [0, *accumulate(p.length for p in self.parameters[:-1])]
        return {0, *(bisect_right(offsets, begin) - 1 for begin in begins)}

    def add_gradients(self, gradients: Mapping[int, torch.Tensor]) -> None:
        self.engine.add_gradients(gradients)

    def complete_from(self, first: int) -> None:
        """Collective. Call it for each of firsts(), from the last to the first."""
        self.engine.core.complete_from(first, self.engine.stream())

    def select(self) -> None:
        """Collective. Ends a step of an engine with buckets."""
        self.engine.core.select(self.engine.stream())
        self._count_bytes()

    def collect(self) -> list[bool]:
        """Begins a step of an engine without buckets. Returns which parameters have a gradient."""
        if self.in_flight is None:
            self.comm.received = 0
        self.gradients, used = self.table.gradients()
        return used

    def set_arguments(self, groups: Sequence[Settings], scale: torch.Tensor | None) -> None:
        """`scale` is GradScaler's."""
        engine = self.engine
        if self.table.dtype == torch.float16 and not engine.buckets:  # in place it would underflow
            self._set_divisor(scale)
        elif not engine.buckets:
            if self._divisor != 1:  # which an engine starts with
                self._set_divisor(None)
            if scale is not None and (scaled := _distinct(self.gradients)):
                internals.foreach_div_(scaled, scale.reshape(()))
        rows = [array("f", group[:5]).tobytes() for group in groups]
        data = bytearray().join([rows[p.group] for p in self.parameters])
        values = torch.frombuffer(data, dtype=torch.float32).view(-1, 5)
        values = values.to(self.table.device, non_blocking=True)
        engine.arguments.copy_(values[:, :2])
        engine.settings[:, :3] = values[:, 2:]
        pairs = zip(self.parameters, self.gradients)
        self._negated = _distinct(gradient for p, gradient in pairs if groups[p.group].maximize)

    def check(self, may_send: bool = False) -> None:
        """`may_send` promises that reduce() is the next to use the group and the skip flag."""
        self._whole = self.table.weights()
        for gradient in self._negated:
            gradient.neg_()
        weights = [tensor.data_ptr() for tensor in self._whole]
        addresses = [gradient.data_ptr() for gradient in self.gradients] or [0] * len(weights)
        self.engine.core.check(weights, addresses, self.engine.stream(), may_send)

    def reduce(self) -> None:
        self.engine.core.reduce(self.engine.stream())

    def count_step(self, used: torch.Tensor, used_here: Sequence[bool]) -> None:
        """Call it after reduce(), once `nonfinite` is final. `used` marks the parameters with a
        gradient on any rank. For the others the step does not count, as with torch.optim."""
        engine = self.engine
        engine.settings[:, 3] = used
        if missing := [i for i, has in enumerate(used_here) if not has]:
            idle = ((used == 0) & (engine.nonfinite == 0)).to(engine.ages.dtype)
            for i in missing:
                for state, _ in self._owned(i):
                    engine.ages[state].sub_(idle[i])

    def update(self, held: Held, wait_for_masks: bool) -> None:
        engine = self.engine
        self._thaw(held, engine.nonfinite)
        with self._holding(held):
            engine.core.update(engine.stream())
        if not engine.buckets:
            if wait_for_masks:
                engine.core.wait_for_masks(engine.stream())
            self._count_bytes()
        self._write_weights()
        self.release_tensors()

    def hand_over(self, held: Callable[[], Held]) -> bool:
        """In a delayed step, after check(). Returns whether release_tensors() may follow at once,
        and not only after the tail."""
        self.in_flight = held
        return bool(self.engine.core.hand_over(self.engine.stream()))

    def release_tensors(self) -> None:
        for gradient in self._negated:
            gradient.neg_()
        self.gradients, self._negated, self._whole = [], [], []  # frees them

    def deliver(self, nonfinite: torch.Tensor) -> None:
        """Collective. Applies the changes in flight, whose tail has ended with this skip flag."""
        if self.in_flight is None:
            return
        held = self.in_flight()
        self._apply_changes(held)
        self._thaw(held, nonfinite)
        self._count_bytes()
        self._write_weights()

    def forget(self, i: int) -> None:
        """Gives a parameter the state of a new optimizer."""
        engine = self.engine
        for state, _ in self._owned(i):
            for values in (engine.first_moment, engine.second_moment, engine.ages):
                values[state] = 0
        engine.steps[i] = 0
        self.clear_residual(i)

    def clear_residual(self, i: int) -> None:
        self.engine.clear_residual(slice(self._offsets[i], self._offsets[i + 1]))

    def remove_gradient(self, i: int) -> None:
        """Within a step that has sent nothing: removes every trace of a parameter's gradients."""
        self.clear_residual(i)
        self.engine.core.forget_observed(*self._offsets[i : i + 2], self.engine.stream())

    def synced(self, i: int) -> slice:
        """The elements of a parameter, in the order of its memory, that this rank's engine has."""
        return self._synced[i]

    def pieces(self, i: int) -> list[tuple[slice, slice]]:
        """The runs of a parameter that this rank owns: in the engine's moments and ages, and in
        the whole parameter, in the order of its memory."""
        first = self.synced(i).start
        runs = self._owned(i)
        return [(state, slice(first + own.start, first + own.stop)) for state, own in runs]

    def report(self) -> dict[str, float]:
        report = {**self.engine.core.report(self.engine.stream()), "bytes": self._received}
        return self.node.report(report, self.engine.buckets > 0) if self.node else report

    def memory(self) -> dict[str, int]:
        parts = self.engine.memory()
        parts["scratch"] += self.table.copied_bytes()
        if self.node:
            parts["scratch"] += self.node.scratch_bytes
        return parts

    def _apply_changes(self, held: Held) -> None:
        self._whole = self.table.weights()
        with self._holding(held):
            self.engine.core.deliver([w.data_ptr() for w in self._whole], self.engine.stream())
        self.in_flight = None

    def _count_bytes(self) -> None:
        self._received, self.comm.received = self.comm.received, 0

    def _thaw(self, held: Held, nonfinite: torch.Tensor) -> None:
        """Collective."""
        thawed = sorted(self.withheld.difference(held.still))
        if thawed and nonfinite.item() == 0:
            for i in thawed:
                self._catch_up(i)

    @contextmanager
    def _holding(self, held: Held) -> Iterator[None]:
        """What error feedback delivers inside to these parameters goes to their master weights."""
        engine = self.engine
        frozen, still = held if engine.weight_residual_kept else Held()  # nothing is ever late
        self.withheld.update(i for i in frozen if engine.spans[i].sparse)
        before = {i: self._weights(i).clone() for i in still if engine.has_moved}
        try:
            yield
        finally:  # a step that fails has changed some shards
            engine.has_moved |= len(still) < len(self.parameters)
            for i, old in before.items():
                for state, own in self._owned(i):
                    engine.weight_residual[state] += self._weights(i)[own].float() - old[own]
                self._weights(i).copy_(old)

    def _write_weights(self) -> None:
        """Collective within a node."""
        if self.node:
            self.engine.core.all_gather(self.engine.stream())
            self.node.end_step(self.engine.core.density())
        self.table.write_back(self._whole, after_step=True)
        self._whole = []

    def _set_divisor(self, scale: torch.Tensor | None) -> None:
        self.engine.divisor[:] = self._divisor if scale is None else scale * self._divisor

    def _owned(self, i: int) -> list[tuple[slice, slice]]:
        """Like pieces(), but second in _weights(i)."""
        return self.engine.owned(self._offsets[i], self._offsets[i + 1])

    def _weights(self, i: int) -> torch.Tensor:
        """The elements of a parameter that this rank syncs sparsely."""
        return elements(self._whole[i])[self._synced[i]]

    def _catch_up(self, i: int) -> None:
        """Collective. Sets a parameter to its master weights with one dense all-reduce."""
        weights, runs = self._weights(i), self._owned(i)
        master = torch.zeros_like(weights, dtype=torch.float32)
        for state, own in runs:
            master[own] = weights[own] + self.engine.weight_residual[state]
        self.comm.received += 2 * master.nbytes
        sum_over(self.comm.group, master)
        weights.copy_(master)
        for state, own in runs:
            self.engine.weight_residual[state] = master[own] - weights[own]
        self.withheld.remove(i)
