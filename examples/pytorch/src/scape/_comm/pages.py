# SPDX-License-Identifier: Apache-2.0
"""Allocates large arrays in huge pages. With torch's small ones, the page faults of a new array
take several times as long as filling it."""

from __future__ import annotations

import mmap
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate

import torch

HUGE_PAGE_BYTES, ALIGNMENT = 1 << 21, 64


def _mapped(size: int) -> mmap.mmap:
    try:
        memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE)
    except OSError as error:
        raise torch.OutOfMemoryError(f"scape: cannot allocate {size} bytes: {error}") from error
    with suppress(AttributeError, OSError):  # Only Linux has huge pages, and not every kernel.
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def zero_bytes(size: int, device: torch.device) -> torch.Tensor:
    """Returns a vector of zeros. On the host, a long one takes physical memory only where it is
    written."""
    if device.type != "cpu" or size < HUGE_PAGE_BYTES:
        return torch.zeros(size, dtype=torch.uint8, device=device)
    return torch.frombuffer(_mapped(size), dtype=torch.uint8)


def host_copies(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Returns what `to("cpu", copy=True)` does for each dense tensor. Each copy has a storage of
    its own, but their memory is freed together."""
    offsets = [0, *accumulate(-(-each.nbytes // ALIGNMENT) * ALIGNMENT for each in tensors)]
    memory = _mapped(max(offsets[-1], 1))

    def copy(tensor: torch.Tensor, offset: int) -> torch.Tensor:
        if tensor.numel() == 0:
            return tensor.to("cpu", copy=True)
        flat = torch.frombuffer(memory, dtype=tensor.dtype, count=tensor.numel(), offset=offset)
        strides = torch.empty_like(tensor, device="meta").stride()
        return flat.as_strided(tensor.shape, strides).copy_(tensor)

    return [*map(copy, tensors, offsets)]
