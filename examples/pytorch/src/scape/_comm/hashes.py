# SPDX-License-Identifier: Apache-2.0
"""Hashes tensors on their own device, so that a broadcast can skip those that are already equal.

A linear checksum would miss weights that are permuted or negated. So each word is mixed with its
position by SplitMix64's finalizer before the sum.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

HOST_BYTES, DEVICE_BYTES = 1 << 18, 1 << 24  # bytes hashed at a time, on a CPU and on a GPU
_STRIDE = 0x9E3779B97F4A7C15 - (1 << 64)
_ROUNDS = (30, 0xBF58476D1CE4E5B9 - (1 << 64)), (27, 0x94D049BB133111EB - (1 << 64)), (31, 1)


def _hash(tensor: torch.Tensor) -> torch.Tensor:
    total, first = torch.zeros((), dtype=torch.int64, device=tensor.device), 1
    length = (DEVICE_BYTES if tensor.is_cuda else HOST_BYTES) // tensor.element_size()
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
    strides.
    """
    return list(torch.stack([_hash(tensor).to(device) for tensor in tensors]).tolist())
