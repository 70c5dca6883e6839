# SPDX-License-Identifier: Apache-2.0
"""Estimates the norm of the ranks' mean gradient without sending the gradient.

The optimizer only sees the norm of what is sent, after each rank has clipped its own spikes. A
count sketch is linear, so the mean of the ranks' sketches is the sketch of their mean gradient, and
its squared norm is an unbiased estimate of that gradient's.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate

import torch
import torch.distributed as dist

from .._comm.collectives import sum_over
from .._model.parameters import Parameter
from .._model.tensor_table import TensorTable, elements

BINS = 512  # 2 KB per step; the norm's standard error is 1 / sqrt(2 BINS), or 3 %
BLOCK = 509 * BINS  # with a prime factor, so that blocks do not line up with a matrix's rows
PIECE = 128 * BLOCK  # elements that are copied side by side for one matrix product
LONG = 16 * BLOCK  # elements of a gradient in a batch that is worth launches of its own


@functools.cache
def _signs(device: torch.device) -> torch.Tensor:
    bits = torch.randint(2, (BLOCK,), generator=torch.Generator().manual_seed(0), device="cpu")
    return (2 * bits - 1).to(device, torch.float32)


def _pieces(table: TensorTable) -> Iterator[torch.Tensor]:
    """The gradients end to end, PIECE elements at a time."""
    parts: list[torch.Tensor] = []
    room = PIECE
    for like, gradient in zip(table.packed, table.gradients()[0]):
        rest = (
            elements(gradient) if gradient.numel() else gradient.new_zeros(1).expand(like.numel())
        )
        while rest.numel() >= room:
            yield torch.cat([*parts, rest[:room]]) if parts else rest[:room]
            parts, rest, room = [], rest[room:], PIECE
        if rest.numel():
            parts.append(rest)
            room -= rest.numel()
    if parts:
        yield torch.cat(parts)


class Sketch:
    """A sketch of this rank's gradient. All ranks add the same elements in the same way."""

    def __init__(self, device: torch.device) -> None:
        self._signs = _signs(device)
        self._folded = torch.zeros_like(self._signs)
        self._starts: tuple[object, list[int]] = None, []  # of these parameters, end to end

    def add_tables(self, tables: Sequence[TensorTable]) -> None:
        """Adds what is in `grad`, with a few launches per PIECE elements."""
        start = 0
        for piece in (piece for table in tables for piece in _pieces(table)):
            self._add(piece, start)
            start += piece.numel()

    def add_batch(self, parameters: Sequence[Parameter], batch: Mapping[int, torch.Tensor]) -> None:
        """Adds gradients by their place in `parameters`, which ranks may batch differently and add
        any number of times. Short neighbours share their launches."""
        if self._starts[0] is not parameters:
            self._starts = parameters, [0, *accumulate(p.length for p in parameters)]
        if self._folded.is_cuda:  # this is a side stream
            self._folded.record_stream(torch.cuda.current_stream())
        run: list[torch.Tensor] = []
        for k in sorted(batch):
            run.append(elements(batch[k]))
            if k + 1 not in batch or max(batch[k].numel(), batch[k + 1].numel()) > LONG:
                piece = torch.cat(run) if len(run) > 1 else run[0]
                self._add(piece, self._starts[1][k + 1] - piece.numel())
                run = []

    def clear(self) -> None:
        self._folded.zero_()

    def mean_norm(
        self,
        group: dist.ProcessGroup | None,
        local_square: torch.Tensor | None,
        loss_scale: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """Collective. The result is the same on all ranks, and is not finite if a gradient is not.
        `local_square`, of one element, is the squared norm of rank-local gradients, which are not
        averaged. `loss_scale` is that of the gradients that were added."""
        sketch = (self._folded * self._signs).view(-1, BINS).sum(0)
        if loss_scale is not None:
            sketch /= loss_scale
        if local_square is not None:
            sketch = torch.cat([sketch, local_square.float()])
        sum_over(group, sketch)
        norm = sketch[:BINS].norm() / dist.get_world_size(group)
        return norm if local_square is None else norm.hypot(sketch[BINS].sqrt())

    def _add(self, piece: torch.Tensor, start: int) -> None:
        """Element i of the whole goes to i % BLOCK, with the sign of its block."""
        block, offset = divmod(start, BLOCK)
        head = min(-offset % BLOCK, piece.numel())
        blocks, tail = divmod(piece.numel() - head, BLOCK)
        first, whole, last = piece.split([head, blocks * BLOCK, tail])
        if head:
            self._folded[offset : offset + head].addcmul_(first, self._signs[block])
            block += 1
        if blocks:
            self._folded += self._signs[block : block + blocks].to(whole) @ whole.reshape(-1, BLOCK)
        if tail:
            self._folded[:tail].addcmul_(last, self._signs[block + blocks])
