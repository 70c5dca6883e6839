# SPDX-License-Identifier: Apache-2.0
"""Hands an entry of a state to the C++ reader of records, cpp/record.hpp."""

import zlib
from functools import partial
from typing import Any, TypeVar

import numpy as np
import torch

from .. import _core
from .geometry import Layout
from .stored import Entry, Stored, in_memory

BLOCK_BYTES = 1 << 16  # bytes per checksum; part of the checkpoint format
# The header fields that must be equal in the records of all ranks of a run.
COMMON = ("rule", "lag", "steps", "skipped", "beta1")
E = TypeVar("E", bound=Entry)


def checksums_of(data: Any) -> np.ndarray:
    """One checksum per block of the bytes, so that a range can be verified without the rest."""
    return np.array(_core.hash_blocks(data, BLOCK_BYTES), np.uint64)


def verified(entry: E) -> E:
    """Marks an entry whose file has been verified, so that no Record does that again."""
    vars(entry)["_scape_is_verified"] = True
    return entry


def _read(data: Any, checksums: np.ndarray | None, key: str, begin: int, end: int) -> Any:
    first, last = begin // BLOCK_BYTES, -(-end // BLOCK_BYTES)
    try:
        if checksums is None:
            return data[begin:end]
        blocks = data[first * BLOCK_BYTES : last * BLOCK_BYTES]
    except ValueError as error:
        raise ValueError(f"{error}, in the entry '{key}'") from error
    if not np.array_equal(checksums_of(blocks), checksums[first:last]):
        raise ValueError(
            f"the state is corrupt in the entry '{key}': the checksum of bytes {begin} to {end} "
            "does not match"
        )
    return blocks[begin % BLOCK_BYTES :][: end - begin]


class Record:
    """One engine's saved state. Corrupt bytes raise a ValueError that names the entry's `key`.
    Each read from a file is verified by the `checksums` of its blocks. In memory, or without
    them, only `core.verify()` checks more than the header.

    Attributes:
        layout: the saved layout. Its `starts` are empty, since only the state's notes have them.
        calls: the number of steps, including skipped ones.
    """

    def __init__(self, entry: Entry, checksums: Entry | None = None, key: str = "") -> None:
        data, sums = entry if isinstance(entry, Stored) else in_memory(entry).numpy(), None
        if isinstance(entry, Stored) and checksums is not None:
            sums = in_memory(checksums).numpy().view(np.uint64)
        # A bound method would create a reference cycle through C++, which Python cannot collect.
        self._read = partial(_read, data, sums, key)
        is_verified = sums is not None or hasattr(entry, "_scape_is_verified")
        self.core = _core.Record(self._read, len(data), BLOCK_BYTES, is_verified, key)
        self.header = header = self.core.header()
        self.calls: int = header["steps"] + header["skipped"]
        names, lengths, boundaries = (header[k] for k in ("names", "lengths", "boundaries"))
        self.layout = Layout(names, [], lengths, boundaries, header["ranks"])

    def floats(self, section: str, begin: int, end: int) -> torch.Tensor:
        """Reads the elements [begin, end) of a float32 section. Those that it lacks are omitted."""
        offset, size = self.header["sections"].get(section, (0, 0))
        data = self._read(offset + min(4 * begin, size), offset + min(4 * end, size))
        return torch.from_numpy(data.copy().view(np.float32))

    def masks_checksum(self) -> int:
        offset, size = self.header["sections"].get("masks", (0, 0))
        return zlib.crc32(self._read(offset, offset + size))
