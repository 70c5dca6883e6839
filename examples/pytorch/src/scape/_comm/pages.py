# SPDX-License-Identifier: Apache-2.0
"""Allocates large arrays in huge pages. With torch's small ones, the page faults of a new array
take several times as long as filling it."""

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
    its own. Those of a GPU's tensors are in the pinned memory that torch reuses."""
    sizes = (0 if each.is_cuda else each.nbytes for each in tensors)
    offsets = [0, *accumulate(-(-size // ALIGNMENT) * ALIGNMENT for size in sizes)]
    memory = _mapped(max(offsets[-1], 1))

    def copy(tensor: torch.Tensor, offset: int) -> torch.Tensor:
        if tensor.is_cuda or tensor.numel() == 0:
            return tensor.to("cpu", copy=True, non_blocking=True)
        flat = torch.frombuffer(memory, dtype=tensor.dtype, count=tensor.numel(), offset=offset)
        strides = torch.empty_like(tensor, device="meta").stride()
        return flat.as_strided(tensor.shape, strides).copy_(tensor)

    copies = [*map(copy, tensors, offsets)]
    for device in {each.device for each in tensors if each.is_cuda}:
        torch.cuda.current_stream(device).synchronize()
    return copies
