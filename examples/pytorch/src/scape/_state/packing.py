# SPDX-License-Identifier: Apache-2.0
"""Stores containers of tensors as one entry of a state: a CRC-32, and then torch.save's bytes."""

import io
import zlib
from typing import Any

import torch

from .._comm.plain import load_tensors

_CRC_BYTES = 4


def to_entry(content: object) -> torch.Tensor:
    torch.save(content, file := io.BytesIO())
    data = bytearray(zlib.crc32(file.getbuffer()).to_bytes(_CRC_BYTES, "little"))
    data += file.getbuffer()
    return torch.frombuffer(data, dtype=torch.uint8).clone()


def from_entry(entry: torch.Tensor, what: str) -> Any:
    """Reads the result of to_entry(). Raises ValueError, which names `what`, if it is corrupt."""
    data = entry.cpu().numpy().tobytes()
    crc, content = int.from_bytes(data[:_CRC_BYTES], "little"), data[_CRC_BYTES:]
    if zlib.crc32(content) != crc:
        raise ValueError(f"{what} are corrupt")
    return load_tensors(content)
