# SPDX-License-Identifier: Apache-2.0
"""Converts a bucket's saved state, tensor by tensor, to other shards, slices or memory formats.

Moments, ages and the master weights' remainder go from each element's old owner to its new one.
Of Q new nodes, node q takes the residuals of the old nodes q, q + Q, ..., scaled so that the mean
over the nodes stays, as in the C++ loader. Without hierarchical sync every rank is a node.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch

from .._comm.communicator import Communicator
from .._engine.parameter_set import ParameterSet
from .._step.audit import listed
from .engine_state import RESIDUAL, SHARDED, EngineState, compose, widened, zeros
from .names import expect_unique_names, memory_order
from .state_layout import Layout, Run, layout_of
from .state_transfer import Transfer, gather_objects

CHUNK = 1 << 23  # elements that are converted or sent at a time


class _Summary(NamedTuple):
    """Of a saved part. Only those of the first node have the layout, to keep the messages short."""

    facts: dict[str, Any]
    dtypes: dict[str, Any]
    checksum: int
    layout: Layout | None


def _summary(part: EngineState, first_node: bool) -> _Summary:
    facts = {**part.common, "sections": [*part.dtypes]}
    return _Summary(facts, part.dtypes, part.checksum(), part.layout if first_node else None)


class _Holdings:
    """Which runs of one tensor each rank has in its arrays."""

    def __init__(self, layouts: Mapping[int, Layout], ranks_per_node: int, i: int) -> None:
        self._ranks_per_node = ranks_per_node
        self._covered = {position: layout.covered(i) for position, layout in layouts.items()}
        self._owned = {position: layout.owned(i) for position, layout in layouts.items()}

    def runs(self, name: str, rank: int) -> list[Run]:
        node, position = divmod(rank, self._ranks_per_node)
        return self._owned[position].get(node, []) if name in SHARDED else self._covered[position]


class _WholeTensor(_Holdings):
    """Every rank that has any of a tensor has all of it, in an array of its own."""

    def __init__(self, holdings: _Holdings, length: int) -> None:
        self._holdings, self._whole = holdings, [Run(0, length, 0)]

    def runs(self, name: str, rank: int) -> list[Run]:
        return self._whole if self._holdings.runs(name, rank) else []


def _common(old: list[Run], new: list[Run], chunk: range) -> Iterator[tuple[slice, slice]]:
    """The elements of `chunk` that both have: where they are in the old array and in the new."""
    for a in old:
        for b in new:
            start, stop = max(a.start, b.start, chunk.start), min(a.stop, b.stop, chunk.stop)
            if start < stop:
                source, target = a.at + start - a.start, b.at + start - b.start
                yield slice(source, source + stop - start), slice(target, target + stop - start)


class Conversion:
    """Its constructor and run() are collective. The constructor raises ValueError on all replicas
    if the parts are not of one run or not of these parameters."""

    def __init__(
        self,
        parameter_set: ParameterSet,
        indices: Sequence[int],
        parts: Mapping[int, EngineState],
        replicas: Communicator,
        exchange: bool,
    ) -> None:
        """`indices` are those of the bucket's parameters in the saved layouts. `parts`, by their
        rank among the replicas, are all saved ones, or with `exchange` this rank's alone."""
        self._parameters, self._indices, self._parts = parameter_set.parameters, indices, parts
        self._rank, self._size = replicas.rank, replicas.size
        self._transfer = Transfer(replicas) if exchange else None
        self._pending = 0  # elements since the last delivery, counted alike on all ranks
        self._arrays: dict[str, np.ndarray] = {}

        self._layout, self._sample = layout_of(parameter_set), next(iter(parts.values()))
        self._old_size: int = replicas.size if exchange else len(parts)
        self._old_nodes, self._new_nodes = self._sample.layout.ranks, self._layout.ranks
        self._old_per_node = self._old_size // self._old_nodes
        self._new_per_node: int = self._size // self._new_nodes
        summaries = [_summary(parts[r], r < self._old_per_node) for r in sorted(parts)]
        self._new = {self._rank % self._new_per_node: self._layout}
        if exchange:
            own = summaries[0], self._layout if self._rank < self._new_per_node else None
            every = gather_objects(own, replicas)
            summaries = [summary for summary, _ in every]
            self._new = {r: layout for r, (_, layout) in enumerate(every) if layout is not None}
        self._old = {r: s.layout for r, s in enumerate(summaries) if s.layout is not None}
        self._dtypes = [summary.dtypes for summary in summaries]
        self._expect_one_run(summaries)
        expect_unique_names(self._parameters)
        if other := [p.name for i, p in enumerate(self._parameters) if not self._fits(i)]:
            raise ValueError(f"the state has {listed(other)} with another shape")

    def run(self) -> None:
        owned = self._layout.owned_length(self._rank // self._new_per_node)
        covered = sum(self._layout.lengths)
        for name in self._sample.dtypes:
            self._arrays[name] = zeros(name, owned if name in SHARDED else covered)
        for i in range(len(self._parameters)):
            self._convert(i)
        self._deliver()

    def result(self) -> torch.Tensor:
        """Once, after run(): the state as this rank's engine would have saved it."""
        node = self._rank // self._new_per_node
        return compose(self._sample.common, self._layout, node, self._arrays)

    def _expect_one_run(self, summaries: Sequence[_Summary]) -> None:
        first = summaries[0].facts
        for rank, (facts, _, checksum, layout) in enumerate(summaries):
            peer = rank % self._old_per_node
            differences = [f"{k} is {facts[k]}, not {x}" for k, x in first.items() if facts[k] != x]
            if layout is not None and layout.names != self._old[0].names:
                differences.append("it has other tensors")
            if checksum != summaries[peer].checksum:
                differences.append("it has other shards or masks")
            if differences:
                raise ValueError(
                    f"part {rank} of the state was not saved with the others: {differences[0]}"
                )

    def _fits(self, i: int) -> bool:
        """Whether the saved engines covered each element of a parameter once."""
        p, j, reached = self._parameters[i], self._indices[i], 0
        for run in sorted(run for layout in self._old.values() for run in layout.covered(j)):
            if run.start != reached:
                return False
            reached = run.stop
        order = memory_order(self._old[0].names[j], p.packed().shape)
        return bool(reached == p.length) and order is not None

    def _convert(self, i: int) -> None:
        p, j = self._parameters[i], self._indices[i]
        old = _Holdings(self._old, self._old_per_node, j)
        new = _Holdings(self._new, self._new_per_node, i)
        shape = p.packed().shape
        before = memory_order(self._old[0].names[j], shape) or []
        after = memory_order(self._layout.names[i], shape) or []
        if before == after:
            for name, array in self._arrays.items():
                self._fetch(name, old, new, p.length, array)
            return

        # A run of the new order is scattered over the old one.
        whole = {name: zeros(name, p.length) for name in self._arrays if new.runs(name, self._rank)}
        for name in self._arrays:
            target = whole.get(name, zeros(name, 0))
            self._fetch(name, old, _WholeTensor(new, p.length), p.length, target)
        self._deliver()
        for name, values in whole.items():
            shaped = values.reshape([shape[d] for d in before])
            reordered = shaped.transpose([before.index(d) for d in after]).reshape(-1)
            for start, stop, at in new.runs(name, self._rank):
                self._arrays[name][at : at + stop - start] = reordered[start:stop]

    def _fetch(
        self, name: str, old: _Holdings, new: _Holdings, length: int, target: np.ndarray
    ) -> None:
        """Brings this rank's runs of one tensor to `target`, by the next _deliver() at the latest,
        and sends the other ranks theirs."""
        rank, transfer = self._rank, self._transfer
        sources = [r for r in range(self._old_size) if self._supplies(name, r, rank)]
        peers = [r for r in range(self._size) if r != rank and self._supplies(name, rank, r)]
        for first in range(0, length, CHUNK):
            chunk = range(first, min(first + CHUNK, length))
            for source in sources:
                for there, here in _common(old.runs(name, source), new.runs(name, rank), chunk):
                    receiver = partial(self._put, name, target[here])
                    if transfer is None or source == rank:
                        receiver(self._parts[source].array(name)[there])
                    else:
                        dtype = self._dtypes[source][name]
                        transfer.expect(source, here.stop - here.start, dtype, receiver)
            if transfer is not None:
                for peer in peers:
                    for there, _ in _common(old.runs(name, rank), new.runs(name, peer), chunk):
                        transfer.send(peer, self._sample.array(name)[there])
            self._pending += len(chunk)
            if self._pending >= CHUNK:
                self._deliver()

    def _supplies(self, name: str, old_rank: int, new_rank: int) -> bool:
        old_node, new_node = old_rank // self._old_per_node, new_rank // self._new_per_node
        if name == RESIDUAL:
            return old_node % self._new_nodes == new_node
        return name in SHARDED or new_node % self._old_nodes == old_node  # all nodes have the masks

    def _put(self, name: str, target: np.ndarray, values: np.ndarray) -> None:
        if name == RESIDUAL:
            target += widened(values) * (np.float32(self._new_nodes) / np.float32(self._old_nodes))
        else:
            target[:] = values

    def _deliver(self) -> None:
        self._pending = 0
        if self._transfer is not None:
            self._transfer.deliver()
