# SPDX-License-Identifier: Apache-2.0
"""`scape.engine_state` of 0.4: a record as arrays with a value per element, and back."""

from __future__ import annotations

import zlib
from dataclasses import asdict
from typing import Any

import numpy as np
import torch

from .. import _core
from .._state.record import COMMON, Record
from .state_layout import Layout

Header = dict[str, Any]

RESIDUAL, MASKS = "residual", "masks"
SHARDED: dict[str, Any] = {
    "first moment": np.float32,
    "age": np.uint16,
    "second moment": np.float32,
    "rest of weights": np.float32,
    **dict.fromkeys(("changes in flight", "weights in flight", "sums in flight"), np.uint32),
}


def widened(residual: np.ndarray) -> np.ndarray:
    """The residual as float32. numpy has no bfloat16, so uint16 stands for it."""
    if residual.dtype == np.uint16:
        return (residual.astype(np.uint32) << 16).view(np.float32)
    return residual


def parse_state(state: torch.Tensor) -> Header:
    """The header for EngineState. Its "sections" are each one's offset and size in bytes."""
    record = Record(state)
    record.core.verify()
    if record.core.has_mean():
        raise ValueError("the state has the residuals' mean, which only load_state_dict() reads")
    return {**record.header, "sections": dict(sorted(record.header["sections"].items()))}


class EngineState:
    """Its constructor takes parse_state()'s header, and raises ValueError if the sections do not
    fit it.

    Attributes:
        common: the fields of the header that all ranks of a run share.
        dtypes: of the arrays, by name. Each mask is an array of 0 and 1.
    """

    def __init__(self, state: torch.Tensor, header: Header, starts: list[int]) -> None:
        names, lengths, boundaries = (list(header[k]) for k in ("names", "lengths", "boundaries"))
        self.layout = layout = Layout(names, starts, lengths, boundaries, header["ranks"])
        self.bytes, self.common = state, {field: header[field] for field in COMMON}
        self._rank: int = header["rank"]
        data, n, masks = state.numpy(), sum(lengths), _mask_names(header)
        self._sections = {k: data[at : at + size] for k, (at, size) in header["sections"].items()}
        if boundaries != sorted(boundaries) or (boundaries[0], boundaries[-1]) != (0, n):
            raise ValueError("the state is corrupt: its shards do not cover its tensors")

        halves = n > 0 and len(self._sections.get(RESIDUAL, ())) == 2 * n
        self.dtypes: dict[str, Any] = {RESIDUAL: np.uint16 if halves else np.float32}
        self.dtypes.update({k: dtype for k, dtype in SHARDED.items() if k in self._sections})
        owned = layout.owned_length(self._rank)
        sizes = {k: (owned if k in SHARDED else n) * t(0).itemsize for k, t in self.dtypes.items()}
        sizes[MASKS] = len(masks) * layout.ranks * layout.mask_bytes()
        for name, size in sizes.items():
            if name not in self._sections or len(self._sections[name]) != size:
                raise ValueError(
                    f"the state is corrupt: it has no section '{name}' of {size} bytes"
                )
        self._arrays = {k: self._sections[k].view(dtype) for k, dtype in self.dtypes.items()}
        self._masks = dict(zip(masks, np.split(self._sections[MASKS], len(masks))))
        self.dtypes.update(dict.fromkeys(masks, np.uint8))

    def array(self, name: str) -> np.ndarray:
        if name not in self._arrays:
            self._arrays[name] = _unpacked(self._masks[name], self.layout)
        values: np.ndarray = self._arrays[name]
        return values

    def checksum(self) -> int:
        """A CRC of the layout and the masks, which engines that sync with each other share."""
        return zlib.crc32(self._sections[MASKS], zlib.crc32(repr(self.layout).encode()))


def zeros(name: str, length: int) -> np.ndarray:
    """An array of the type that compose() takes."""
    return np.zeros(length, np.float32 if name == RESIDUAL else SHARDED.get(name, np.uint8))


def compose(
    common: Header, layout: Layout, rank: int, arrays: dict[str, np.ndarray]
) -> torch.Tensor:
    """The inverse of EngineState. Empties `arrays`, to free them."""
    masks = [_packed(arrays.pop(name), layout) for name in _mask_names(common)]
    arrays[MASKS] = np.concatenate(masks)
    sections = {name: np.ascontiguousarray(arrays.pop(name)).view(np.uint8) for name in [*arrays]}
    header = {**common, **asdict(layout), "rank": rank}
    return torch.from_numpy(_core.write_record(header, sections))


def _mask_names(header: Header) -> list[str]:
    return [f"mask {slot}" for slot in range(max(header["lag"], 1))]


def _unpacked(packed: np.ndarray, layout: Layout) -> np.ndarray:
    mask = np.empty(sum(layout.lengths), np.uint8)
    for rank, block in enumerate(np.split(packed, layout.ranks)):
        bits = np.unpackbits(block, bitorder="little")
        for piece in layout.pieces(rank):
            mask[piece], bits = np.split(bits, [piece.stop - piece.start])
    return mask


def _packed(mask: np.ndarray, layout: Layout) -> np.ndarray:
    blocks = np.zeros((layout.ranks, layout.mask_bytes()), np.uint8)
    for rank, block in enumerate(blocks):
        bits = np.concatenate([mask[piece] for piece in layout.pieces(rank)])
        block[: (len(bits) + 7) // 8] = np.packbits(bits, bitorder="little")
    return blocks.reshape(-1)
