# SPDX-License-Identifier: Apache-2.0
"""Parameters of one dtype and one sharding, with their C++ optimizer.

The option `buckets` counts "the engine's buckets": ranges of one set's elements, each sent as soon
as its gradients are complete.
"""

from array import array
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from .._comm.collectives import sum_over
from .._comm.communicator import Communicator
from .._comm.dense_copy import copy_from_first
from .._comm.topology import Ranks
from .._model.groups import Settings
from .._model.matrices import Matrices
from .._model.parameters import Parameter
from .._model.tensor_table import TensorTable, elements
from .._torch import internals
from .engine import Engine, Span
from .node_part import NodePart
from .turns import Turns
from .upload import upload

# The default number of buckets, which is reduced to keep LEAST_BUCKET_LENGTH elements in each.
DEFAULT_BUCKETS, LEAST_BUCKET_LENGTH = 8, 1 << 19


class Held(NamedTuple):
    """The indices of the parameters that a step must leave bitwise unchanged. `still` lists all of
    them, and `frozen` those that also have no gradient on any rank."""

    frozen: Sequence[int] = ()
    still: Sequence[int] = ()


def sort_into_sets(
    parameters: Sequence[Parameter], order: Sequence[Parameter] | None
) -> list[list[Parameter]]:
    """Groups the parameters by dtype, sharding and tied group, each list in `order` if given.

    A replicated or tied tensor must not share a top-k with tensors that differ between ranks,
    because its copies would get different masks and diverge.
    """
    parameter_sets: dict[object, list[Parameter]] = {}
    for p in parameters:
        parameter_sets.setdefault((p.tensor.dtype, p.split_ranks(), p.tied), []).append(p)
    # By default, tensors whose length is not a multiple of 64 go last, so the others stay aligned.
    # Muon's matrices go first, so that only one quantization block has both updates and gradients.
    places = {p: int(p.length % 64 != 0) - 2 * p.takes_updates for p in parameters}
    places |= {p: k for k, p in enumerate(order or ())}
    return [sorted(each, key=places.__getitem__) for each in parameter_sets.values()]


def _distinct(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Removes empty and duplicate tensors, since two parameters may share one gradient tensor."""
    return [*{tensor.data_ptr(): tensor for tensor in tensors if tensor.numel()}.values()]


class ParameterSet:
    """Parameters that one engine trains. Methods identify them by their index in `parameters`.

    An engine with buckets gets its gradients from a GradientQueue, between begin() and select().
    One without them gets those that collect() finds.

    Attributes:
        gradients: this rank's own, from collect() to update(); empty tensors stand for zeros.
        withheld: the frozen parameters whose master weights may be ahead of the model.
        kept: the parameters that the next weight update leaves as they are. Their part of it is
            dropped.
        turns: what damped matrices keep between their turns, in place of that lead.
        in_flight: None unless a delayed update is pending. Otherwise a function that returns the
            step's Held, and may be called once the step's background work has ended.
    """

    def __init__(
        self,
        parameters: list[Parameter],
        between: dist.ProcessGroup | None,
        within: dist.ProcessGroup | None,
        engine_buckets: int | None,
        divisor: float,
        meshes: Iterable[Ranks],
    ) -> None:
        """Lays the parameters out. start_engine() then makes their C++ optimizer.

        Args:
            parameters: the set's parameters, in the order of the engine's flat vector.
            between: the process group that syncs them sparsely.
            within: the group of this rank's node under hierarchical sync, and otherwise None.
            engine_buckets: the number of buckets, 0 for none, or None for the default.
            divisor: a number by which the ranks' mean gradient is divided.
            meshes: the ranks of each model-parallel group that this rank is in. If a group does
                not split these parameters, its ranks hold copies of them.
        """
        self.parameters, self.own_divisor, self._divisor = parameters, divisor, divisor
        self._shares: list[int] = []
        self._has_divided = False  # Whether the engine's divisor may differ from its initial 1.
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
        self.comm, self._within = Communicator(between, self.table.device), within
        self.withheld: set[int] = set()
        self.kept: set[int] = set()
        self.turns = Turns(self.table.device)
        # scale_quantization_error() cannot reach the error of a delayed step in flight. Its factor
        # waits here, by parameter group, and scales what that step adds to held master weights.
        self._late_factors: dict[int, float] = {}
        self.in_flight: Callable[[], Held] | None = None
        self.gradients: list[torch.Tensor] = []
        self._whole: list[torch.Tensor] = []  # the weights, during a step
        self._synced = self.node.slices if self.node else [slice(0, p.length) for p in parameters]
        self._lengths = [own.stop - own.start for own in self._synced]
        self._offsets = [0, *accumulate(self._lengths)]
        # Each parameter's matrices for damping, even if its group has switched damping off.
        self._matrices = [Matrices()] * len(parameters)
        self._negated: list[torch.Tensor] = []
        self._received = 0  # The bytes received in the last completed step.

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
        """Cuts the current step short, without communication.

        If the step worked on copies of weights, they are written back to the model. With `deliver`,
        a delayed update that has fully arrived is first applied to the slices that this rank syncs.
        """
        if not self.started:
            return
        if deliver and self.in_flight is not None and not self.engine.core.awaits_pieces:
            self._whole = self.table.weights()
            with self._keeping():
                self._apply_changes(self.in_flight())
        self.engine.core.interrupt()
        if self._whole:
            self.table.write_back(self._whole, after_step=True)
        self.in_flight, self.gradients, self._negated, self._whole = None, [], [], []

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def broadcast_weights(self, replicas: Communicator) -> None:
        """Collective. Copies rank 0's weights to all replicas."""
        weights = self.table.weights()
        copy_from_first(replicas, self.comm.group, self._within, map(elements, weights))
        self.table.write_back(weights, after_step=False)

    def spans(self, groups: Sequence[Settings]) -> list[Span]:
        spans = []
        for p, length, found in zip(self.parameters, self._lengths, self._matrices):
            group = groups[p.group]
            matrices = found if group.damping and not p.is_constrained else Matrices()
            is_sparse = p.tensor.dim() > 1
            spans.append(
                Span(p.saved_name, length, is_sparse, group.density, matrices, p.takes_updates)
            )
        return spans

    def has_other_densities(self, groups: Sequence[Settings]) -> bool:
        """Returns whether a parameter group has changed its density, or damping was switched on or
        off. Both change the sizes of messages."""
        return any(
            groups[p.group].density != span.density
            or (groups[p.group].damping > p.is_constrained) * found.columns != span.matrices.columns
            for p, span, found in zip(self.parameters, self.engine.spans, self._matrices)
        )

    def updated(self) -> list[int]:
        return [i for i, p in enumerate(self.parameters) if p.takes_updates]

    def constrained(self) -> list[int]:
        return [i for i, p in enumerate(self.parameters) if p.is_constrained]

    def switch_damping_off(self, indices: Collection[int]) -> bool:
        """Collective. Marks these parameters as constrained. Returns whether the engine has
        replaced its C++ optimizer, because one of them was damped."""
        spans = [*self.engine.spans]
        for i in indices:
            self.parameters[i].is_constrained = True
            spans[i] = spans[i]._replace(matrices=Matrices())
        if has_changed := any(map(self.is_damped, indices)):
            self.engine.set_spans(spans)
        return has_changed

    def is_damped(self, i: int) -> bool:
        return self.engine.spans[i].matrices.columns > 0

    def set_shares(self, shares: list[int], divisor: float) -> None:
        """Sets the next step's shares of the ranks of `comm`, where an empty list means equal ones,
        and a further divisor of its gradients."""
        self._shares, self._divisor = shares, self.own_divisor * divisor

    def begin(
        self, max_norm: float, scale: torch.Tensor | None, overflow: torch.Tensor | None
    ) -> None:
        """Begins a step of an engine with buckets. `scale` is the loss scale, if any. If the flag
        `overflow` is set, the engine drops the gradients as it does non-finite ones."""
        self.engine.set_max_norm(max_norm)
        self.engine.set_shares(self._shares)
        self._set_divisor(scale, overflow)

    def firsts(self) -> set[int]:
        """Returns the index of each bucket's first parameter. A bucket is sent once that parameter
        and all later ones have their complete gradients."""
        begins = self.node.begins if self.node else self.engine.boundaries[: -1 : self.comm.size]
        offsets = [0, *accumulate(p.length for p in self.parameters[:-1])]
        return {0, *(bisect_right(offsets, begin) - 1 for begin in begins)}

    def select(self) -> None:
        """Collective. Selects the next masks, which ends a step of an engine with buckets."""
        self.engine.core.select(self.engine.stream())
        self._count_bytes()

    def collect(self) -> list[bool]:
        """Begins a step of an engine without buckets. Returns which parameters have a gradient."""
        if self.in_flight is None:
            self.comm.received = 0
        self.gradients, used = self.table.gradients()
        return used

    def take_gradient(self, i: int) -> torch.Tensor:
        """Removes a gradient that collect() has found, and returns it; empty if there is none."""
        gradient, self.gradients[i] = self.gradients[i], self.gradients[i].new_empty(0)
        return gradient

    def give_update(self, i: int, update: torch.Tensor) -> None:
        """Puts a copy of `update` in the place of the gradient of a parameter that takes those."""
        self.gradients[i] = self.table.copy(i, update, self.table.dtype)

    def set_arguments(
        self, groups: Sequence[Settings], scale: torch.Tensor | None, overflow: torch.Tensor | None
    ) -> None:
        """Passes each parameter's hyperparameters to the engine. Without buckets, it also applies
        `scale` and `overflow`, which begin() describes."""
        engine = self.engine
        if not engine.buckets:
            engine.set_shares(self._shares)
        # Let the engine unscale float16 gradients, because dividing them in place would underflow.
        if self.table.dtype == torch.float16 and not engine.buckets:
            self._set_divisor(scale, overflow)
        elif not engine.buckets:
            if self._divisor != 1 or self._has_divided or overflow is not None:
                self._set_divisor(None, overflow)
            given = (g for p, g in zip(self.parameters, self.gradients) if not p.takes_updates)
            if scale is not None and (scaled := _distinct(given)):
                internals.foreach_div_(scaled, scale.reshape(()))
        rows = [array("f", group[:5]).tobytes() for group in groups]
        data = bytearray().join([rows[p.group] for p in self.parameters])
        values = upload(data, torch.float32, self.table.device).view(-1, 5)
        engine.arguments.copy_(values[:, :2])
        engine.settings[:, :3] = values[:, 2:]
        pairs = zip(self.parameters, self.gradients)
        self._negated = _distinct(gradient for p, gradient in pairs if groups[p.group].maximize)

    def check(self, may_send: bool = False) -> None:
        """Passes the weights and gradients to the engine, which checks for Inf and NaN.

        `may_send` lets the engine start sending early. The caller then promises that nothing uses
        the process group or the skip flag before the engine's reduce().
        """
        self._whole = self.table.weights()
        for gradient in self._negated:
            gradient.neg_()
        weights = [tensor.data_ptr() for tensor in self._whole]
        addresses = [gradient.data_ptr() for gradient in self.gradients] or [0] * len(weights)
        self.engine.core.check(weights, addresses, self.engine.stream(), may_send)

    def count_step(self, used: torch.Tensor, used_here: Sequence[bool]) -> None:
        """Call it once `nonfinite` is final. `used` marks the parameters with a
        gradient on any rank. For the others the step does not count, as with torch.optim."""
        engine = self.engine
        engine.settings[:, 3] = used
        if missing := [i for i, has in enumerate(used_here) if not has]:
            idle = ((used == 0) & (engine.nonfinite == 0)).to(engine.ages.dtype)
            if engine.damping:
                self.turns.has_idled.logical_or_(idle.any())
            for i in missing:
                for state, _ in self._owned(i):
                    engine.ages[state].sub_(idle[i])

    def update(self, held: Held, wait_for_masks: bool) -> None:
        engine = self.engine
        with self._keeping():
            self._thaw(held, engine.nonfinite)
            with self._holding(held):
                engine.core.update(engine.stream())
            self._apply_deferred(held, engine.nonfinite)
        if not engine.buckets:
            if wait_for_masks:
                engine.core.wait_for_masks(engine.stream())
            self._count_bytes()
        self._write_weights()
        self.release_tensors()

    def hand_over(self, held: Callable[[], Held]) -> bool:
        """Hands a delayed step over for background work, after check(). Returns True if
        release_tensors() may follow at once, and False if that work must end first."""
        self.in_flight = held
        return bool(self.engine.core.hand_over(self.engine.stream()))

    def release_tensors(self) -> None:
        for gradient in self._negated:
            gradient.neg_()
        # Drop the references, so that the tensors can be freed.
        self.gradients, self._negated, self._whole = [], [], []

    def deliver(self, nonfinite: torch.Tensor) -> None:
        """Collective. Applies the pending delayed update, if any. The step's background work must
        have ended, with the skip flag `nonfinite`."""
        if self.in_flight is None:
            return
        held = self.in_flight()
        self._whole = self.table.weights()
        with self._keeping():
            self._apply_changes(held)
            self._thaw(held, nonfinite)
            self._apply_deferred(held, nonfinite)
        self._count_bytes()
        self._write_weights()

    def forget(self, i: int) -> None:
        """Resets all that parameter `i` has from earlier steps, except its damping basis, and
        cancels its delayed update. A matrix that trains in turns keeps its pending updates and its
        boost; see Turns."""
        engine = self.engine
        cleared = [engine.first_moment, engine.second_moment]
        weights = self.table.weight(i) if self.is_damped(i) else None
        if weights is None or not self.turns.survives_reset(i, elements(weights)[self._synced[i]]):
            cleared += [engine.ages, engine.weight_residual]
            self.withheld.discard(i)
            self.turns.deferred.pop(i, None)
            self.kept.update(() if self.in_flight is None else (i,))
            self.clear_residual(i)
            engine.core.restart_boosts(*self._offsets[i : i + 2], engine.stream())
        for state, _ in self._owned(i):
            for values in cleared:
                values[state] = 0
        engine.steps[i] = 0

    def scale_quantization_error(self, group: int, factor: float) -> None:
        """Scales what the weights of a parameter group still lack of their earlier updates."""
        if not self.engine.quantizes:
            return
        if self.in_flight is not None:
            self._late_factors[group] = factor
        for i in (i for i, p in enumerate(self.parameters) if p.group == group):
            for state, _ in self._owned(i):
                self.engine.weight_residual[state] *= factor
            if i in self.turns.deferred:
                self.turns.deferred[i] *= factor

    def share_boosts(self, source: int) -> None:
        """Collective. Gives all ranks of `comm` the boosts of its rank `source`."""
        if (engine := self.engine).damping:
            engine.core.reload_boosts(engine.stream())  # It waits for the bases' all-gather.
            views = [self.comm.at(*part) for part in engine.core.boost_memory()]
            Communicator(self.comm.group, self.table.device).broadcast_all(views, source)
            engine.core.reload_boosts(engine.stream())

    def clear_residual(self, i: int) -> None:
        self.engine.clear_residual(slice(self._offsets[i], self._offsets[i + 1]))

    def synced(self, i: int) -> slice:
        """Returns the range of parameter `i`, in memory order, that this rank's engine syncs."""
        return self._synced[i]

    def pieces(self, i: int) -> list[tuple[slice, slice]]:
        """Returns the ranges of parameter `i` that this rank owns. Each is a pair of slices: one
        into the engine's sharded state, and one into the whole parameter in memory order."""
        first = self.synced(i).start
        runs = self._owned(i)
        return [(state, slice(first + own.start, first + own.stop)) for state, own in runs]

    def report(self) -> dict[str, float]:
        report = {**self.engine.core.report(self.engine.stream()), "bytes": self._received}
        return self.node.report(report) if self.node else report

    def memory(self) -> dict[str, int]:
        parts = self.engine.memory()
        parts["residual"] += sum(update.nbytes for update in self.turns.deferred.values())
        parts["scratch"] += self.table.copied_bytes()
        if self.node:
            parts["scratch"] += self.node.scratch_bytes
        return parts

    def _apply_changes(self, held: Held) -> None:
        with self._holding(held):
            self.engine.core.deliver([w.data_ptr() for w in self._whole], self.engine.stream())
        self.in_flight = None

    def _count_bytes(self) -> None:
        self._received, self.comm.received = self.comm.received, 0

    def _thaw(self, held: Held, nonfinite: torch.Tensor) -> None:
        """Collective. Sets newly unfrozen parameters to their master weights, unless the step is
        skipped."""
        thawed = sorted(self.withheld.difference(held.still))
        if thawed and nonfinite.item() == 0:
            for i in thawed:
                self._catch_up(i)

    def _apply_deferred(self, held: Held, nonfinite: torch.Tensor) -> None:
        """Adds their deferred updates to newly unfrozen matrices, unless the step was skipped, or
        was dropped because the script had replaced the weights."""
        thawed = self.turns.deferred.keys() - held.still
        if thawed and not nonfinite.logical_or(self.engine.skipped):
            for i in thawed:
                self._weights(i).add_(self.turns.deferred.pop(i))

    @contextmanager
    def _keeping(self) -> Iterator[None]:
        """Drops all that the block adds to the `kept` parameters, and then empties that set."""
        before, self.kept = {i: self._weights(i).clone() for i in self.kept}, set()
        try:
            yield
        finally:
            for i, old in before.items():
                self._weights(i).copy_(old)
                self.turns.deferred.pop(i, None)
                for state, _ in self._owned(i):
                    self.engine.weight_residual[state] = 0

    @contextmanager
    def _holding(self, held: Held) -> Iterator[None]:
        """Keeps the `held` parameters unchanged across the block. Late updates that error feedback
        delivers to them go to their master weights instead.

        A frozen damped matrix defers them; see Turns. One that still has gradients, at a learning
        rate of 0, loses them, but they are only quantization error."""
        engine = self.engine
        # Without a weight residual the sync is lossless, so no update arrives late.
        frozen, still = held if engine.weight_residual_kept else Held()
        self.withheld.update(i for i in frozen if engine.spans[i].sparse and not self.is_damped(i))
        deferring = {*filter(self.is_damped, frozen)}
        before = {i: self._weights(i).clone() for i in still if engine.has_moved}
        try:
            yield
        finally:  # Even a step that fails may have updated some shards.
            engine.has_moved |= len(still) < len(self.parameters)
            factors, self._late_factors = self._late_factors, {}
            for i, old in before.items():
                factor = factors.get(self.parameters[i].group, 1)
                for state, own in () if self.is_damped(i) else self._owned(i):
                    late = self._weights(i)[own].float() - old[own]
                    engine.weight_residual[state].add_(late, alpha=factor)
                if i in deferring:
                    # An infinite weight, such as a masking score, must not give Inf - Inf.
                    late = self._weights(i).sub_(old).nan_to_num_(0)
                    self.turns.defer(i, late, factor, engine.spans[i].density)
                self._weights(i).copy_(old)

    def _write_weights(self) -> None:
        """Writes the updated weights to the model. With hierarchical sync, it first all-gathers
        them within the node, which is collective."""
        if self.node:
            if self.node.gathers_in_place:
                self.node.gather_in_place(self._whole)
            else:
                self.engine.core.all_gather(self.engine.stream())
            self.node.end_step(self.engine.core.density())
        if self.turns.checksums is not None:
            damped = filter(self.is_damped, range(len(self.parameters)))
            self.turns.record({i: self._weights(i) for i in damped})
        self.table.write_back(self._whole, after_step=True)
        self._whole = []

    def _set_divisor(self, scale: torch.Tensor | None, overflow: torch.Tensor | None) -> None:
        self.engine.divisor[:] = self._divisor if scale is None else scale * self._divisor
        if overflow is not None:  # No gradient is finite after a division by 0.
            self.engine.divisor.masked_fill_(overflow, 0)
        self._has_divided = self._divisor != 1 or overflow is not None

    def _owned(self, i: int) -> list[tuple[slice, slice]]:
        """Like pieces(), except that the second slice of each pair indexes _weights(i)."""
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
