# SPDX-License-Identifier: Apache-2.0
"""Loads a parameter set's state that was saved with other ranks, shards or memory formats.

The C++ loader moves the values. This module tells it where each saved tensor belongs.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate
from math import prod
from typing import Any, NamedTuple

from .. import _core
from .._comm.collectives import all_to_all, objects_of
from .._comm.communicator import Communicator
from .._engine.engine import Engine, Validated
from .._engine.parameter_set import ParameterSet
from .._watch.audit import listed
from .geometry import Layout, layout_of
from .names import expect_unique_names, memory_order
from .record import COMMON, Record

CHUNK = 1 << 22  # floats that a rank receives in one all-to-all


class Summary(NamedTuple):
    """A description of a saved record, which the rank that verifies it sends to all others."""

    facts: dict[str, Any]
    sections: list[str] | None  # the record's section names, or None if they need not match
    checksum: int  # This CRC-32 of the layout and the masks must be equal on all nodes.
    # All nodes have the same layouts, so only one summary per position in a node has one.
    layout: Layout | None

    @classmethod
    def of(cls, record: Record, with_layout: bool, failed: bool = False) -> Summary:
        """Summarizes a record. After a `failed` step, the summary omits step counts, masks and
        pending weight updates, since those may then differ between the ranks.
        """
        facts = {k: record.header[k] for k in (("rule", "lag") if failed else COMMON)}
        facts["save_mean_residual"] = has_mean = record.core.has_mean()
        has_all = not failed and record.core.shard_length() > 0
        sections = sorted(record.header["sections"]) if has_all else None
        masks = 0 if failed or has_mean else record.masks_checksum()
        checksum = zlib.crc32(repr(record.layout).encode(), masks)
        return cls(facts, sections, checksum, record.layout if with_layout else None)


class Resharding:
    """Maps saved records onto a parameter set's current shards. The constructor is collective, and
    raises ValueError on all replicas if the records come from different runs or other parameters.
    """

    def __init__(
        self,
        parameter_set: ParameterSet,
        indices: Sequence[int | None],
        summaries: dict[int, Summary],
        record: Callable[[int], Record],
        replicas: Communicator,
        by_name: bool,
    ) -> None:
        """`indices` gives each parameter's position in the saved layouts, or None for a new one,
        whose state starts at zero. `summaries` describes the saved ranks that this rank verifies; a
        saved rank that no rank describes counts as lost. `record` opens a saved rank's record.
        `by_name` says that the indices rest on the tensors' names, which must then be unique.
        """
        self._parameters, self._record, self._replicas = parameter_set.parameters, record, replicas
        layout, node = layout_of(parameter_set), parameter_set.comm.rank
        every = objects_of(replicas.group, (summaries, None if node else layout))
        self._summaries = dict(sorted({r: s for some, _ in every for r, s in some.items()}.items()))
        told = {rank: s.layout for rank, s in self._summaries.items() if s.layout is not None}
        self._old = [told[rank] for rank in sorted(told, key=lambda rank: rank % len(told))]
        self._expect_one_run()
        new = [each for _, each in every if each is not None]
        is_alike = len(self._old) == len(new) and all(map(Layout.covers_alike, self._old, new))
        if by_name and not is_alike:
            expect_unique_names(self._parameters)

        offsets = [0, *accumulate(p.length for p in self._parameters)]
        transposed = self._compare_tensors(layout, indices, offsets)
        saved_offsets = self._saved_offsets(indices, offsets)
        old = [each.placed(saved_offsets) for each in self._old]
        spans = enumerate(parameter_set.engine.spans)
        whole = [i for i, s in spans if indices[i] is None and (s.density == 1 or not s.sparse)]
        self._map = _core.TensorMap(old, layout.placed(offsets), node, transposed, whole)

    def read(
        self, engine: Engine, first: int, exchange: bool, reached: tuple[int, int] | None = None
    ) -> Validated:
        """Reads the engine's new shard, starting with the record of saved rank `first`.

        With `exchange`, each rank holds only its own record, and the ranks exchange data
        collectively. Otherwise this rank opens other records as needed. After a failed step,
        `reached` has the (taken, skipped) step counts to resume from.
        """
        target = engine.core, engine.stream(), self._map
        if exchange:
            loaded = _core.read_from_peers(*target, self._open(first), *in_rounds(self._replicas))
        else:
            ranks = range(len(self._old) * self._old[0].ranks)
            lost = [rank for rank in ranks if rank not in self._summaries]
            loaded = _core.read_ranges(*target, first, self._open, lost, reached)
        return loaded.calls, loaded.restore

    def _saved_offsets(self, indices: Sequence[int | None], offsets: Sequence[int]) -> list[int]:
        """Returns each saved tensor's offset in the flattened model. A tensor that matches no
        parameter is placed past the model's end, so that nothing is read from it.
        """
        matched, end, found = dict(zip(indices, offsets)), offsets[-1], []
        for j in range(len(self._old[0].names)):
            found.append(matched.get(j, end))
            if j not in matched:
                end += max(old.starts[j] + old.lengths[j] for old in self._old)
        return found

    def _expect_one_run(self) -> None:
        first = next(iter(self._summaries.values())).facts
        usual = next((each.sections for each in self._summaries.values() if each.sections), None)
        checksums: dict[int, int] = {}  # by position in a node
        for rank, (facts, sections, checksum, layout) in self._summaries.items():
            differences = [f"{k} is {facts[k]}, not {x}" for k, x in first.items() if facts[k] != x]
            if sections not in (None, usual):
                differences.append(f"it has {sections}, not {usual}")
            if layout is not None and layout.names != self._old[0].names:
                differences.append("it has other tensors")
            if checksum != checksums.setdefault(rank % len(self._old), checksum):
                differences.append("it has other shards or masks")
            if differences:
                raise _not_of_one_run(rank, differences[0])

    def _compare_tensors(
        self, layout: Layout, indices: Sequence[int | None], offsets: Sequence[int]
    ) -> list[_core.TransposedTensor]:
        """Returns the parameters whose memory format has changed. Raises ValueError if a shape
        has.
        """
        transposed, other = [], []
        for i, (p, j) in enumerate(zip(self._parameters, indices)):
            if j is None:
                continue
            ranges = sorted((old.starts[j], old.lengths[j]) for old in self._old if old.lengths[j])
            ends = [0, *(start + length for start, length in ranges)]
            shape = p.packed().shape
            before = memory_order(self._old[0].names[j], shape)
            if before is None or ends != [*(start for start, _ in ranges), p.length]:
                other.append(p.name)
            elif before != (after := memory_order(layout.names[i], shape) or []):
                strides = {d: prod(shape[e] for e in after[k + 1 :]) for k, d in enumerate(after)}
                dimensions = [(shape[d], strides[d]) for d in reversed(before)]
                transposed.append(_core.TransposedTensor(offsets[i], offsets[i + 1], dimensions))
        if other:
            raise ValueError(f"the state has {listed(other)} with another shape")
        return transposed

    def _open(self, rank: int) -> _core.Record:
        """Opens a saved rank's record and checks it against the summary from the rank that verified
        it, since the ranks may have been given different states.
        """
        record, facts = self._record(rank), self._summaries[rank].facts
        same_layout = record.layout == self._old[rank % len(self._old)]
        if not same_layout or any(record.header[k] != facts[k] for k in COMMON if k in facts):
            raise _not_of_one_run(rank, "the ranks were given different versions of it")
        return record.core


def in_rounds(comm: Communicator) -> tuple[_core.ProcessGroup, int]:
    """Returns a group over which C++ exchanges host memory, and the bytes per all-to-all round."""
    return _core.host_group(comm.rank, comm.size, partial(all_to_all, comm)), 4 * CHUNK


def _not_of_one_run(rank: int, reason: str) -> ValueError:
    return ValueError(f"part {rank} of the state was not saved with the others: {reason}")
