# SPDX-License-Identifier: Apache-2.0
"""Reads ranges of an engine's saved bytes, and writes such bytes in pieces. See docs/formats.md."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict
from typing import Any

import numpy as np
import torch

from .._engine.resharding import Hash, hash_blocks, read_header, write_header
from .geometry import Layout
from .stored import Entry, Stored, in_memory

Header = dict[str, Any]
Section = tuple[int, Iterable[np.ndarray]]  # its size in bytes, and its content

RESIDUAL, MEAN, MASKS = "residual", "mean residual", "masks"
# A record has at most one of these. A word is the complement of a float's bits, or 0 for no value.
SUMS_IN_FLIGHT = "sums in flight"
IN_FLIGHT = ("changes in flight", "weights in flight", SUMS_IN_FLIGHT)
SHARDED: dict[str, Any] = {
    "first moment": np.float32,
    "age": np.uint16,
    "second moment": np.float32,
    "rest of weights": np.float32,
    **dict.fromkeys(IN_FLIGHT, np.uint32),
}
BLOCK_BYTES = 1 << 16  # that share a checksum; saved states depend on it

_BFLOAT16 = np.uint16  # numpy has none
_COMMON = ("rule", "lag", "steps", "skipped", "beta1")  # to the headers of all ranks
_VERSION, _MEAN_VERSION = 7, 8
_LONGEST_NAME = 256  # of a section
_VERIFY_BYTES = 1 << 22


def widened(residual: np.ndarray) -> np.ndarray:
    """As float32."""
    if residual.dtype == _BFLOAT16:
        return (residual.astype(np.uint32) << 16).view(np.float32)
    return residual


def scaled_words(words: np.ndarray, scale: float) -> np.ndarray:
    """Multiplies the values of a section of IN_FLIGHT."""
    values = (~words).view(np.float32) * np.float32(scale)
    return np.where(words == 0, words, ~values.view(np.uint32))


def checksums_of(data: Any) -> np.ndarray:
    """Of each block of some bytes. They let a reader verify a range without reading the rest."""
    return np.array(hash_blocks(data, BLOCK_BYTES), np.uint64)


class Record:
    """The constructor and all methods raise ValueError for corrupt bytes, and name the entry's
    `key`. A record in memory is verified at once. In a file, each read is verified by the
    `checksums` of the blocks; states before release 0.5 have none, and only verify() tells.

    Attributes:
        common: the fields of the header that all ranks of a run share.
        layout: without its `starts`, which only the state's notes have.
        dtypes: of the sections but the masks, by name.
    """

    def __init__(self, entry: Entry, checksums: Entry | None = None, key: str = "") -> None:
        self._key = key
        self._bytes = entry if isinstance(entry, Stored) else in_memory(entry).numpy()
        self._checksums = None
        if isinstance(entry, Stored) and checksums is not None:
            self._checksums = in_memory(checksums).numpy().view(np.uint64)
        self._hash, self._hashed, self._end = Hash(), 0, 0
        self._mask: tuple[int, np.ndarray] | None = None

        firsts = range(0, len(self._bytes), BLOCK_BYTES)
        header = read_header(self._read(first, first + BLOCK_BYTES) for first in firsts)
        self.rank: int = header["rank"]
        self.has_mean: bool = header["version"] == _MEAN_VERSION
        self.common, self.slots = {field: header[field] for field in _COMMON}, max(header["lag"], 1)
        names, lengths, boundaries = (header[k] for k in ("names", "lengths", "boundaries"))
        self.layout = Layout(names, [], lengths, boundaries, header["ranks"])
        self._sections: dict[str, tuple[int, int]] = {}  # offset and size
        self._find_sections(header["size"])
        if not isinstance(entry, Stored):
            self.verify()
        self.dtypes = self._check_sections()

    def values(self, name: str, first: int, count: int) -> np.ndarray:
        """Of a section but the masks."""
        size = np.dtype(self.dtypes[name]).itemsize
        return self._section(name, first * size, count * size).view(self.dtypes[name])

    def bits(self, slot: int, first: int, count: int) -> np.ndarray:
        """Of a mask, as 0 and 1: over the vector, or beside a mean over this rank's shard."""
        begin, size = first // 8, (first % 8 + count + 7) // 8
        if self.has_mean:
            packed = self._section(MASKS, slot * self.layout.mask_bytes(self.rank) + begin, size)
        else:
            packed = self._whole_mask(slot)[begin : begin + size]
        return np.unpackbits(packed, bitorder="little")[first % 8 :][:count]

    def checksum(self) -> int:
        """Of the layout and the masks, which engines that sync with each other share."""
        masks = self._section(MASKS, 0, 0 if self.has_mean else self._sections[MASKS][1])
        return zlib.crc32(masks.data, zlib.crc32(repr(self.layout).encode()))

    def verify(self) -> None:
        """Without checksums of blocks, reads what the reads so far have not passed in its order."""
        if self._checksums is not None:
            return
        while self._hashed < self._end:
            self._read(self._hashed, min(self._hashed + _VERIFY_BYTES, self._end))
        if self._number(self._end) != self._hash.value():
            raise self._corrupt("its checksum does not match")

    def with_mean(self, mean: np.ndarray) -> torch.Tensor:
        """The record with this rank's shard of the residuals' mean, and only its own mask bits."""
        block, own = self.layout.mask_bytes(), self.layout.mask_bytes(self.rank)
        firsts = ((slot * self.layout.ranks + self.rank) * block for slot in range(self.slots))
        sections: dict[str, Section] = {MEAN: (mean.nbytes, [mean])}
        sections[MASKS] = self.slots * own, [self._section(MASKS, at, own) for at in firsts]
        for name in filter(self._sections.__contains__, SHARDED):
            size = self._sections[name][1]
            sections[name] = size, [self._section(name, 0, size)]
        return joined(write_record(self.common, self.layout, self.rank, sections))

    def room_for_flight(self) -> int:
        """By how many bytes a step in flight can make the record longer than it is."""
        sizes = {k: 16 + len(k) + 4 * self.layout.owned_length(self.rank) for k in IN_FLIGHT}
        return max(sizes.values()) - sum(sizes[name] for name in sizes.keys() & self._sections)

    def _read(self, begin: int, end: int) -> np.ndarray:
        if self._checksums is None:
            data = self._unverified(begin, end)
            if begin <= self._hashed < min(end, self._end):
                self._hash.add(data[self._hashed - begin : self._end - begin])
                self._hashed = min(end, self._end)
            return data
        first, last = begin // BLOCK_BYTES, -(-end // BLOCK_BYTES)
        data = self._unverified(first * BLOCK_BYTES, last * BLOCK_BYTES)
        if not np.array_equal(checksums_of(data), self._checksums[first:last]):
            raise self._corrupt(f"the checksum of bytes {begin} to {end} does not match")
        return data[begin % BLOCK_BYTES :][: end - begin]

    def _unverified(self, begin: int, end: int) -> np.ndarray:
        try:
            return self._bytes[begin:end]
        except ValueError as error:
            raise ValueError(f"{error}, in the entry '{self._key}'") from error

    def _corrupt(self, reason: str) -> ValueError:
        return ValueError(f"the state is corrupt in the entry '{self._key}': {reason}")

    def _number(self, at: int) -> int:
        return int.from_bytes(self._read(at, at + 8).tobytes(), "little")

    def _section(self, name: str, first: int, size: int) -> np.ndarray:
        begin = self._sections[name][0] + first
        return self._read(begin, begin + size) if size else np.empty(0, np.uint8)

    def _find_sections(self, header_size: int) -> None:
        at = header_size + 8
        for _ in range(self._number(header_size)):
            entry = self._read(at, at + _LONGEST_NAME + 16).tobytes()
            length = int.from_bytes(entry[:8], "little")
            size = int.from_bytes(entry[8 + length : 16 + length], "little")
            name = entry[8 : 8 + length].decode(errors="replace")
            self._sections[name] = at + 16 + length, size
            at += 16 + length + size
            if length > _LONGEST_NAME or at + 8 > len(self._bytes):
                raise self._corrupt("it was cut short, or a size is wrong")
        self._end = at
        self._read(0, min(self._sections.values(), default=(0, 0))[0])  # begins the hash

    def _check_sections(self) -> dict[str, Any]:
        layout, n, boundaries = self.layout, sum(self.layout.lengths), self.layout.boundaries
        ordered = boundaries == sorted(boundaries) and (boundaries[0], boundaries[-1]) == (0, n)
        aligned = all(boundary % 64 == 0 or boundary == n for boundary in boundaries)
        if not (ordered and aligned and 0 <= self.rank < layout.ranks) or min(layout.lengths) < 0:
            raise self._corrupt("its shards do not cover its tensors")
        if not 0 <= self.common["beta1"] < 1:
            raise self._corrupt("its beta1 is outside [0, 1)")
        owned = layout.owned_length(self.rank)
        dtypes = {name: dtype for name, dtype in SHARDED.items() if name in self._sections}
        if self.has_mean:
            dtypes[MEAN], mask = np.float32, layout.mask_bytes(self.rank)
        else:
            halves = n > 0 and self._sections.get(RESIDUAL, (0, 0))[1] == 2 * n
            dtypes[RESIDUAL] = _BFLOAT16 if halves else np.float32
            mask = layout.ranks * layout.mask_bytes()
        sizes = {k: (n if k == RESIDUAL else owned) * t(0).itemsize for k, t in dtypes.items()}
        for name, size in {**sizes, MASKS: self.slots * mask}.items():
            if self._sections.get(name, (0, -1))[1] != size:
                raise self._corrupt(f"it has no '{name}' of {size} bytes")
        return dtypes

    def _whole_mask(self, slot: int) -> np.ndarray:
        if self._mask is None or self._mask[0] != slot:
            layout, size = self.layout, self.layout.mask_bytes()
            blocks = self._section(MASKS, slot * layout.ranks * size, layout.ranks * size)
            self._mask = slot, np.empty((layout.boundaries[-1] + 7) // 8, np.uint8)
            for rank in range(layout.ranks):
                for piece, place in layout.mask_pieces(rank):
                    self._mask[1][piece] = blocks[rank * size :][place]
        return self._mask[1]


def mask_blocks(bits: Iterable[np.ndarray], layout: Layout) -> Iterator[np.ndarray]:
    """A mask as a record has it, from the pieces of its 0 and 1 over the vector."""
    packed, left = bytearray(), np.empty(0, np.uint8)
    for piece in bits:
        whole, left = np.split(np.concatenate([left, piece]), [(len(left) + len(piece)) // 8 * 8])
        packed += np.packbits(whole, bitorder="little").tobytes()
    packed += np.packbits(left, bitorder="little").tobytes()
    mask, size = np.frombuffer(packed, np.uint8), layout.mask_bytes()
    for rank in range(layout.ranks):
        block = np.zeros(size, np.uint8)
        for within, place in layout.mask_pieces(rank):
            block[place] = mask[within]
        yield block


def write_record(
    common: Header, layout: Layout, rank: int, sections: Mapping[str, Section]
) -> Iterator[np.ndarray]:
    """Yields the bytes in pieces, and takes a section's next piece only when it is due."""

    def pieces() -> Iterator[bytes | np.ndarray]:
        version = _MEAN_VERSION if MEAN in sections else _VERSION
        yield write_header({**common, **asdict(layout), "rank": rank, "version": version})
        yield struct.pack("<Q", len(sections))
        for name, (size, content) in sections.items():
            yield struct.pack(f"<Q{len(name)}sQ", len(name), name.encode(), size)
            yield from content

    checksum = Hash()
    for piece in pieces():
        data = np.frombuffer(piece, np.uint8) if isinstance(piece, bytes) else piece.view(np.uint8)
        checksum.add(data)
        yield data
    yield np.array([checksum.value()], np.uint64).view(np.uint8)


def joined(pieces: Iterable[np.ndarray]) -> torch.Tensor:
    return torch.from_numpy(np.concatenate([*pieces]))
