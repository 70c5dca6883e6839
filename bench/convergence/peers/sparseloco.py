# SPDX-License-Identifier: Apache-2.0
"""SparseLoCo (arXiv 2508.15706). Where its authors' code and paper differ, as in the code."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from ..settings import Run
from ..workload import Workload, tensors_of
from .diloco import LocalSteps, Message

CHUNK_SIDE = 64
BIN_EDGES = torch.tensor([-2.25, -0.75, 0.75])  # in standard deviations from the mean
BINS = len(BIN_EDGES) + 1


def chunks_of(tensors: Tensor) -> Tensor:
    """Cuts each rank's matrix or vector into tiles that divide it: [ranks, chunks, length]."""
    matrices = tensors.reshape(len(tensors), -1, tensors.shape[-1])
    height, width = (
        max(side for side in range(1, CHUNK_SIDE + 1) if length % side == 0)
        for length in matrices.shape[1:]
    )
    tiles = matrices.unfold(1, height, height).unfold(2, width, width)
    return tiles.reshape(len(tensors), -1, height * width)


def two_bits(values: Tensor) -> Tensor:
    """Sorts each row's values into four bins, and replaces them with the mean of their bin."""
    if values.shape[1] <= BINS:  # the codebook holds them all; two would always share a bin
        return values
    deviation, mean = torch.std_mean(values, 1, keepdim=True)
    bins = torch.searchsorted(mean + deviation * BIN_EDGES, values)
    codebook = values.new_zeros(len(values), BINS)
    return codebook.scatter_reduce_(1, bins, values, "mean", include_self=False).gather(1, bins)


def tensor_bytes(chunks: int, length: int, k: int) -> int:
    """Two bits per value, the shortest code for k of `length` indices, and a float32 codebook."""
    index_bits = (math.comb(length, k) - 1).bit_length()
    return math.ceil(chunks * (2 * k + index_bits) / 8) + 4 * BINS


class TopK:
    """One tensor's error feedback on all ranks. `offsets` are its elements' places in the model."""

    def __init__(self, run: Run, offsets: Tensor) -> None:
        self.decay = run.error_decay
        self.offsets = chunks_of(offsets.expand(run.ranks, *offsets.shape))
        self.residual = torch.zeros(self.offsets.shape)
        _, chunks, length = self.offsets.shape
        self.k = max(1, round(run.density * length))
        self.bytes = tensor_bytes(chunks, length, self.k)

    def compress(self, changes: Tensor) -> tuple[Tensor, Tensor]:
        """The offsets and the values that the ranks send."""
        self.residual.mul_(self.decay).add_(chunks_of(changes))
        order = self.residual.abs().numpy().argpartition(-self.k)  # faster than torch.topk
        largest = torch.from_numpy(order[..., -self.k :])
        values = two_bits(self.residual.gather(2, largest).flatten(1))
        self.residual.scatter_add_(2, largest, -values.view(largest.shape))
        return self.offsets.gather(2, largest).flatten(), values.flatten()


class SparseLoCo(LocalSteps):
    """Error feedback with a decay takes the place of DiLoCo's outer momentum."""

    def __init__(self, run: Run, workload: Workload) -> None:
        super().__init__(run, workload)
        self.shapes = workload.shapes
        offsets = tensors_of(torch.arange(len(self.shared)), self.shapes)
        self.tensors = [TopK(run, each) for each in offsets]

    def message(self) -> Message:
        changes = tensors_of(self.shared - self.weights, self.shapes)
        messages = map(TopK.compress, self.tensors, changes)
        return tuple(map(torch.cat, zip(*messages)))

    def outer_step(self, message: Message) -> None:
        offsets, values = message
        # The mean over the ranks that selected an element; the paper divides by all ranks.
        senders = offsets.bincount(minlength=len(self.shared)).clamp_(min=1)
        sums = offsets.bincount(values, minlength=len(self.shared))
        self.shared.addcdiv_(sums, senders.float(), value=-self.run.outer_lr)

    def transfers(self, ranks: int) -> list[float]:
        return [sum(tensor.bytes for tensor in self.tensors)]  # an all-gather
