# SPDX-License-Identifier: Apache-2.0
"""One engine's saved bytes as arrays with a value per element, and back. See docs/formats.md."""

from __future__ import annotations

import zlib
from typing import Any

import numpy as np
import torch

from .._core import compose_state
from .state_layout import Layout

Header = dict[str, Any]

RESIDUAL = "residual"
# The sections that hold a rank's own pieces. The others hold all covered elements.
SHARDED = {
    "first moment": np.float32,
    "age": np.uint16,
    "second moment": np.float32,
    "rest of weights": np.float32,
}
_MASKS = "masks"
_BFLOAT16 = np.uint16  # numpy has none
_COMMON = ("rule", "lag", "steps", "skipped", "beta1")  # to the headers of all ranks


def _mask_names(lag: int) -> list[str]:
    return [f"mask {slot}" for slot in range(max(lag, 1))]


def widened(residual: np.ndarray) -> np.ndarray:
    """As float32."""
    if residual.dtype == _BFLOAT16:
        return (residual.astype(np.uint32) << 16).view(np.float32)
    return residual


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
        self.bytes, self.common = state, {field: header[field] for field in _COMMON}
        data, n = state.numpy(), sum(lengths)
        self._sections = {k: data[at : at + size] for k, (at, size) in header["sections"].items()}
        if boundaries != sorted(boundaries) or (boundaries[0], boundaries[-1]) != (0, n):
            raise ValueError("the state is corrupt: its shards do not cover its tensors")

        halves = n > 0 and len(self._sections.get(RESIDUAL, ())) == 2 * n
        self.dtypes: dict[str, Any] = {RESIDUAL: _BFLOAT16 if halves else np.float32}
        self.dtypes.update({k: dtype for k, dtype in SHARDED.items() if k in self._sections})
        owned = layout.owned_length(header["rank"])
        for name, dtype in self.dtypes.items():
            self._expect_size(name, (owned if name in SHARDED else n) * np.dtype(dtype).itemsize)
        self._expect_size(_MASKS, max(header["lag"], 1) * layout.ranks * layout.mask_bytes())
        self.dtypes.update(dict.fromkeys(_mask_names(header["lag"]), np.uint8))
        self._masks: dict[str, np.ndarray] = {}

    def array(self, name: str) -> np.ndarray:
        if name == RESIDUAL or name in SHARDED:
            values: np.ndarray = self._sections[name].view(self.dtypes[name])
            return values
        if not self._masks:
            names = _mask_names(self.common["lag"])
            packed = np.split(self._sections[_MASKS], len(names))
            self._masks = {k: _unpacked(mask, self.layout) for k, mask in zip(names, packed)}
        return self._masks[name]

    def checksum(self) -> int:
        """Of the layout and the masks, which engines that sync with each other share."""
        return zlib.crc32(self._sections[_MASKS], zlib.crc32(repr(self.layout).encode()))

    def _expect_size(self, name: str, size: int) -> None:
        if name not in self._sections or len(self._sections[name]) != size:
            raise ValueError(f"the state is corrupt: it has no section '{name}' of {size} bytes")


def zeros(name: str, length: int) -> np.ndarray:
    """For an array that compose() takes."""
    return np.zeros(length, np.float32 if name == RESIDUAL else SHARDED.get(name, np.uint8))


def compose(
    common: Header, layout: Layout, rank: int, arrays: dict[str, np.ndarray]
) -> torch.Tensor:
    """The inverse of EngineState. Empties `arrays`, to free them."""
    masks = [_packed(arrays.pop(name), layout) for name in _mask_names(common["lag"])]
    arrays[_MASKS] = np.concatenate(masks)
    sections = {name: torch.from_numpy(arrays.pop(name).view(np.uint8)) for name in [*arrays]}
    header = {**common, "rank": rank, "ranks": layout.ranks, "boundaries": layout.boundaries}
    return compose_state({**header, "names": layout.names, "lengths": layout.lengths}, sections)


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
