# SPDX-License-Identifier: Apache-2.0
"""What release 0.4b added to `scape.engine_state`: it reads and writes a record by sections."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import astuple
from typing import Any

import numpy as np
import torch

from .. import _core
from .._state import record
from .._state.stored import Entry, Stored
from .engine_state import MASKS, RESIDUAL, SHARDED, Header, _packed, _unpacked
from .state_layout import Layout

Section = tuple[int, Iterable[np.ndarray]]  # The size in bytes, and the content in pieces.

MEAN, SUMS_IN_FLIGHT = "mean residual", "sums in flight"
IN_FLIGHT = ("changes in flight", "weights in flight", SUMS_IN_FLIGHT)


class Record(record.Record):
    """Raises ValueError for corrupt bytes. A record in memory is verified at once."""

    layout: Any  # It is this layer's Layout, which has the released methods.

    def __init__(self, entry: Entry, checksums: Entry | None = None, key: str = "") -> None:
        super().__init__(entry, checksums, key)
        if not isinstance(entry, Stored):
            self.verify()
        self.layout = Layout(*astuple(self.layout))
        self.rank, self.slots = self.header["rank"], max(self.header["lag"], 1)
        self.has_mean = self.core.has_mean()
        self.common = {field: self.header[field] for field in record.COMMON}
        self._sections = sections = self.header["sections"]
        self.dtypes = {name: dtype for name, dtype in SHARDED.items() if name in sections}
        is_bfloat16 = 0 < sections.get(RESIDUAL, (0, 0))[1] == 2 * sum(self.layout.lengths)
        self.dtypes[MEAN if self.has_mean else RESIDUAL] = np.uint16 if is_bfloat16 else np.float32

    def values(self, name: str, first: int, count: int) -> np.ndarray:
        """Reads elements of any section but the masks."""
        size = np.dtype(self.dtypes[name]).itemsize
        return self._section(name, first * size, count * size).view(self.dtypes[name])

    def bits(self, slot: int, first: int, count: int) -> np.ndarray:
        """Reads a mask as 0 and 1. It covers the vector, or with a mean only this rank's shard."""
        size = self._sections[MASKS][1] // self.slots
        packed = self._section(MASKS, slot * size, size)
        if self.has_mean:
            return np.unpackbits(packed, bitorder="little")[first : first + count]
        return _unpacked(packed, self.layout)[first : first + count]

    def checksum(self) -> int:
        """A CRC of the layout and the masks, which engines that sync with each other share."""
        masks = self._section(MASKS, 0, 0 if self.has_mean else self._sections[MASKS][1])
        return zlib.crc32(masks.data, zlib.crc32(repr(self.layout).encode()))

    def verify(self) -> None:
        self.core.verify()

    def with_mean(self, mean: np.ndarray) -> torch.Tensor:
        """Returns the record with this rank's shard of the residuals' mean."""
        return torch.from_numpy(self.core.with_mean(mean.view(np.uint8)))

    def room_for_flight(self) -> int:
        """By how many bytes a step in flight can lengthen the record."""
        return int(self.core.room_for_flight())

    def _section(self, name: str, first: int, size: int) -> np.ndarray:
        begin = self._sections[name][0] + first
        return np.asarray(self._read(begin, begin + size) if size else [], np.uint8)


def scaled_words(words: np.ndarray, scale: float) -> np.ndarray:
    """Multiplies the values of a section of IN_FLIGHT."""
    values = (~words).view(np.float32) * np.float32(scale)
    return np.where(words == 0, words, ~values.view(np.uint32))


def mask_blocks(bits: Iterable[np.ndarray], layout: Layout) -> Iterator[np.ndarray]:
    """Yields each rank's block of a mask, which is given in pieces of 0 and 1."""
    yield from np.split(_packed(np.concatenate([*bits]), layout), layout.ranks)


def write_record(
    common: Header, layout: Layout, rank: int, sections: Mapping[str, Section]
) -> Iterator[np.ndarray]:
    """Yields the bytes that 0.4b wrote: format 7 or 8, with the sections in the given order."""
    data = bytearray(b"scapeopt" + struct.pack("<I", 8 if MEAN in sections else 7))

    def add(*fields: int | str) -> None:
        for field in fields:
            if isinstance(field, str):
                add(len(field.encode()))
            data.extend(field.encode() if isinstance(field, str) else struct.pack("<q", field))

    def add_checksum() -> None:
        (checksum,) = _core.hash_blocks(np.frombuffer(data, np.uint8), len(data))
        data.extend(struct.pack("<Q", checksum))

    add(rank, layout.ranks, common["lag"], common["steps"], common["skipped"])
    add((len(layout.boundaries) - 1) // layout.ranks, common["rule"], len(layout.names))
    for name, length in zip(layout.names, layout.lengths):
        add(name, length)
    add(*layout.boundaries)
    data.extend(struct.pack("<d", common["beta1"]))
    add_checksum()
    add(len(sections))
    for name, (size, content) in sections.items():
        add(name, size)
        for piece in content:
            data.extend(piece.tobytes())
    add_checksum()
    yield np.frombuffer(data, np.uint8)


def joined(pieces: Iterable[np.ndarray]) -> torch.Tensor:
    return torch.from_numpy(np.concatenate([*pieces]))
