# SPDX-License-Identifier: Apache-2.0
"""Hashes tensors on their own device, so that a broadcast can skip those that are already equal.

A linear checksum would miss weights that are permuted or negated. So on a GPU, each word is mixed
with its position by SplitMix64's finalizer before the sum. The host has XXH64, which is much faster
than those operations of torch.
"""

from collections.abc import Sequence

import numpy as np
import torch

from .. import _core

DEVICE_BYTES = 1 << 24  # A GPU hashes this many at a time.
_STRIDE = 0x9E3779B97F4A7C15 - (1 << 64)
_ROUNDS = (30, 0xBF58476D1CE4E5B9 - (1 << 64)), (27, 0x94D049BB133111EB - (1 << 64)), (31, 1)


def _hash_on_host(tensor: torch.Tensor) -> int:
    if tensor.dtype != torch.uint8 or tensor.stride() != (1,):
        dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
        tensor = dense.as_strided([dense.numel()], [1]).view(torch.uint8)
    data = np.from_dlpack(tensor)  # numpy() would make the tensor unresizable for good.
    return int(sum(_core.hash_blocks(data, len(data) + 1))) - (1 << 63)


def _hash_on_device(tensor: torch.Tensor) -> torch.Tensor:
    total, first = torch.zeros((), dtype=torch.int64, device=tensor.device), 1
    length = DEVICE_BYTES // tensor.element_size()
    for piece in tensor.detach().flatten().split(length):
        words = total.new_zeros(-(-piece.nbytes // 8))
        words.view(piece.dtype)[: len(piece)] = piece
        words.add_(torch.arange(first, first + len(words), device=words.device), alpha=_STRIDE)
        for shift, factor in _ROUNDS:
            words ^= (words >> shift).bitwise_and_((1 << 64 - shift) - 1)
            words *= factor
        total += words.sum()
        first += len(words)
    return total


def hashes_of(tensors: Sequence[torch.Tensor], device: torch.device) -> list[int]:
    """Returns a 64-bit hash of each dense tensor's contents, which does not depend on its
    strides, but on the kind of its device.
    """
    sums = [_hash_on_device(t).to(device) for t in tensors if not t.is_cpu]
    of_devices = iter(torch.stack(sums).tolist() if sums else ())
    return [_hash_on_host(t) if t.is_cpu else next(of_devices) for t in tensors]
