# SPDX-License-Identifier: Apache-2.0
"""Makes a rank's record of a parameter set from those of other ranks, shards or memory formats.

The C++ plan says what goes where (detail/geometry/reshard_plan.hpp). This module gives it the two
geometries, with the tensors matched by name, and reorders a tensor whose strides have changed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate, groupby
from typing import Any, NamedTuple

import numpy as np

from .._comm.collectives import objects_of
from .._comm.communicator import Communicator
from .._engine.parameter_set import ParameterSet
from .._engine.resharding import ReshardPlan, Route
from .._step.audit import listed
from .geometry import Layout, Runs, holding, layout_of
from .names import expect_unique_names, memory_order
from .record import (
    IN_FLIGHT,
    MASKS,
    MEAN,
    RESIDUAL,
    SHARDED,
    SUMS_IN_FLIGHT,
    Record,
    Section,
    mask_blocks,
    scaled_words,
    write_record,
)
from .transfer import Source, Transfer


class Summary(NamedTuple):
    """What the one reader of an old record tells the other ranks. Only those of the first node
    have the layout, to keep the messages short."""

    facts: dict[str, Any]
    sections: list[str] | None  # None for an empty shard, which may lack some
    checksum: int
    layout: Layout | None

    @classmethod
    def of(cls, record: Record) -> Summary:
        facts = {**record.common, "save_mean_residual": record.has_mean}
        sections = [*record.dtypes] if record.layout.owned_length(record.rank) else None
        return cls(facts, sections, record.checksum(), None if record.rank else record.layout)


class Resharding:
    """The constructor is collective. It raises ValueError on all replicas if the records are not of
    one run or not of these parameters."""

    def __init__(
        self,
        parameter_set: ParameterSet,
        indices: Sequence[int],
        summaries: dict[int, Summary],
        record: Callable[[int], Record],
        replicas: Communicator,
        exchange: bool,
    ) -> None:
        """`indices` are those of the set's parameters in the saved layouts. `summaries` are of the
        old ranks whose reader this rank is. `record` opens any old rank's, or with `exchange` only
        that of this rank's number."""
        self._parameters, self._record = parameter_set.parameters, record
        self._layout = layout_of(parameter_set)
        self._node, position = divmod(replicas.rank, replicas.size // self._layout.ranks)
        every = objects_of(replicas.group, (summaries, None if self._node else self._layout))
        told = {rank: summary for some, _ in every for rank, summary in some.items()}
        self._summaries = [told[rank] for rank in range(len(told))]
        self._old = [summary.layout for summary in self._summaries if summary.layout is not None]
        self._new = [layout for _, layout in every if layout is not None]
        usual = [name for name in SHARDED if name not in IN_FLIGHT]
        self._sections = next((s.sections for s in self._summaries if s.sections), usual)
        self._expect_one_run()
        if len(self._old) != len(self._new) or not all(
            map(Layout.covers_alike, self._old, self._new)
        ):
            expect_unique_names(self._parameters)
        self._transposed = self._compare_tensors(indices)

        offsets = [0, *accumulate(p.length for p in self._parameters)]
        saved_offsets = [offset for _, offset in sorted(zip(indices, offsets))]
        old, new = _arrays(self._old), _arrays(self._new)
        self._covered, self._owned = new[0][position], new[1][replicas.rank]
        self._plan = ReshardPlan(
            *([holding(runs, saved_offsets) for runs in arrays] for arrays in old),
            *([holding(self._needed(runs), offsets) for runs in arrays] for arrays in new),
        )
        self._transfer = Transfer(self._plan, replicas.rank, replicas if exchange else None)
        self._checked: set[int] = set()

    def pieces(self, beta1: float) -> Iterator[np.ndarray]:
        """The record as this rank's engine, which has `beta1`, would have saved it. With `exchange`
        all replicas must exhaust it."""
        facts, layout = self._summaries[0].facts, self._layout
        beta1 = float(np.float32(beta1))
        unit = (1 - beta1) / (1 - facts["beta1"])  # a residual has gradients times 1 - beta1
        if facts["save_mean_residual"]:
            name, route, mask_route, scale = MEAN, Route.gathered, Route.gathered, unit
        else:
            name, route, mask_route = RESIDUAL, Route.summed, Route.replicated
            scale = self._plan.residual_scale(unit)
        residual = self._array(route, partial(self._values, name), np.float32, scale)
        sections: dict[str, Section] = {RESIDUAL: (4 * sum(layout.lengths), residual)}

        for name in filter(SHARDED.__contains__, self._sections):
            size = layout.owned_length(self._node) * np.dtype(SHARDED[name]).itemsize
            read = partial(self._values, name)
            values = self._array(Route.sharded, read, SHARDED[name])
            if name == SUMS_IN_FLIGHT:  # they will join one rank's residual
                values = map(partial(scaled_words, scale=self._plan.residual_scale(unit)), values)
            sections[name] = size, values

        slots = range(max(facts["lag"], 1))
        masks = (self._array(mask_route, partial(self._bits, slot), np.uint8) for slot in slots)
        blocks = (block for bits in masks for block in mask_blocks(bits, layout))
        sections[MASKS] = len(slots) * layout.ranks * layout.mask_bytes(), blocks
        return write_record({**facts, "beta1": beta1}, layout, self._node, sections)

    def _expect_one_run(self) -> None:
        first = self._summaries[0].facts
        for rank, (facts, sections, checksum, layout) in enumerate(self._summaries):
            differences = [f"{k} is {facts[k]}, not {x}" for k, x in first.items() if facts[k] != x]
            if sections not in (None, self._sections):
                differences.append(f"it has {sections}, not {self._sections}")
            if layout is not None and layout.names != self._old[0].names:
                differences.append("it has other tensors")
            if checksum != self._summaries[rank % len(self._old)].checksum:
                differences.append("it has other shards or masks")
            if differences:
                raise _not_of_one_run(rank, differences[0])

    def _compare_tensors(self, indices: Sequence[int]) -> dict[int, tuple[list[int], list[int]]]:
        """Returns the memory orders, before and after, of the parameters that have another now."""
        transposed, other = {}, []
        for i, (p, j) in enumerate(zip(self._parameters, indices)):
            ranges = sorted((old.starts[j], old.lengths[j]) for old in self._old if old.lengths[j])
            ends = [0, *(start + length for start, length in ranges)]
            shape = p.packed().shape
            before = memory_order(self._old[0].names[j], shape)
            if before is None or ends != [*(start for start, _ in ranges), p.length]:
                other.append(p.name)
            elif before != (after := memory_order(self._layout.names[i], shape) or []):
                transposed[i] = before, after
        if other:
            raise ValueError(f"the state has {listed(other)} with another shape")
        return transposed

    def _needed(self, runs: Runs) -> Runs:
        """A run of a tensor's new order is scattered over all of its old one."""
        needed: Runs = []
        for i, own in groupby(runs, lambda run: run[0]):
            needed += [(i, 0, self._parameters[i].length)] if i in self._transposed else own
        return needed

    def _array(
        self, route: Route, read: Source, dtype: Any, scale: float | None = None
    ) -> Iterator[np.ndarray]:
        runs = self._owned if route == Route.sharded else self._covered
        length = sum(stop - start for _, start, stop in self._needed(runs))
        pieces = self._transfer.pieces(route, read, length, dtype, scale)
        held = np.empty(0, dtype)

        def take(count: int) -> Iterator[np.ndarray]:
            nonlocal held
            while count:
                piece = held if len(held) else next(pieces)
                held, count = piece[count:], count - len(taken := piece[:count])
                yield taken

        for i, own in groupby(runs if self._transposed else (), lambda run: run[0]):
            if i not in self._transposed:
                yield from take(sum(stop - start for _, start, stop in own))
                continue
            p, (before, after) = self._parameters[i], self._transposed[i]
            whole = np.concatenate([*take(p.length)]).reshape([p.packed().shape[d] for d in before])
            reordered = whole.transpose([before.index(d) for d in after]).reshape(-1)
            yield from (reordered[start:stop] for _, start, stop in own)
        yield from pieces

    def _open(self, rank: int) -> Record:
        """The ranks may have been given different states."""
        record = self._record(rank)
        if rank not in self._checked:
            same_layout = record.layout == self._old[rank % len(self._old)]
            if not (same_layout and record.common.items() <= self._summaries[rank].facts.items()):
                raise _not_of_one_run(rank, "another rank was given another one")
            self._checked.add(rank)
        return record

    def _values(self, name: str, rank: int, first: int, count: int) -> np.ndarray:
        record = self._open(rank)
        if count == 0 and name not in record.dtypes:
            return np.empty(0, SHARDED[name])
        return record.values(name, first, count)

    def _bits(self, slot: int, rank: int, first: int, count: int) -> np.ndarray:
        return self._open(rank).bits(slot, first, count)


def mean_shard(record: Record, nodes: Communicator) -> np.ndarray:
    """Collective. This rank's shard of the mean of the residuals in the own records of `nodes`:
    a resharding into one node, whose parts are the shards."""
    layout = record.layout
    length = layout.owned_length(record.rank)
    if record.common["steps"] + record.common["skipped"] == 0:  # as when dcp.load asks for a state
        return np.zeros(length, np.float32)
    shards = [[(0, *piece) for piece in layout.pieces(rank)] for rank in range(layout.ranks)]
    owned = [holding(runs, [0]) for runs in shards]
    plan = ReshardPlan([[(0, layout.boundaries[-1], 0)]], owned, owned, owned)

    def read(_: int, first: int, count: int) -> np.ndarray:
        return record.values(RESIDUAL, first, count)

    transfer = Transfer(plan, record.rank, nodes)
    pieces = transfer.pieces(Route.summed, read, length, np.float32, plan.residual_scale(1))
    return np.concatenate([np.empty(0, np.float32), *pieces])


def _arrays(layouts: Sequence[Layout]) -> tuple[list[Runs], list[Runs]]:
    """Of a job with these layouts in each node: the vectors by position, and the shards by rank."""
    shards = [runs for node in zip(*(layout.owned() for layout in layouts)) for runs in node]
    return [layout.covered() for layout in layouts], shards


def _not_of_one_run(rank: int, reason: str) -> ValueError:
    return ValueError(f"part {rank} of the state was not saved with the others: {reason}")
