# SPDX-License-Identifier: Apache-2.0
"""Estimates the norm of the ranks' mean gradient without sending the gradient.

The optimizer only sees the norm of what is sent, after each rank has clipped its own spikes. A
count sketch is linear, so the mean of the ranks' sketches is the sketch of their mean gradient, and
its squared norm is an unbiased estimate of that gradient's.
"""

import functools
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate

import torch
import torch.distributed as dist

from .._comm.collectives import sum_over
from .._model.parameters import Parameter
from .._model.tensor_table import TensorTable, elements

BINS = 512  # 2 KB per step; the norm's standard error is 1 / sqrt(2 BINS), or 3 %
BLOCK = 509 * BINS  # The prime factor keeps blocks from lining up with a matrix's rows.
PIECE = 128 * BLOCK  # This many elements are concatenated for one matrix product.
LONG = 16 * BLOCK  # Longer gradients are sketched alone, without being concatenated.


@functools.cache
def _signs(device: torch.device) -> torch.Tensor:
    bits = torch.randint(2, (BLOCK,), generator=torch.Generator().manual_seed(0), device="cpu")
    return (2 * bits - 1).to(device, torch.float32)


def _pieces(table: TensorTable) -> Iterator[torch.Tensor]:
    """Yields the concatenated gradients in pieces of at most PIECE elements."""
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
        # Caches the last list of parameters, with their offsets in the flat gradient.
        self._starts: tuple[object, list[int]] = None, []

    def add_tables(self, tables: Sequence[TensorTable]) -> None:
        """Adds what is in `grad`, with a few launches per PIECE elements."""
        start = 0
        for piece in (piece for table in tables for piece in _pieces(table)):
            self._add(piece, start)
            start += piece.numel()

    def add_batch(self, parameters: Sequence[Parameter], batch: Mapping[int, torch.Tensor]) -> None:
        """Adds gradients, keyed by their index in `parameters`. Ranks may batch them differently,
        and may add to a parameter repeatedly. Adjacent short gradients share kernel launches."""
        if self._starts[0] is not parameters:
            self._starts = parameters, [0, *accumulate(p.length for p in parameters)]
        # This method runs on a side stream, which the allocator must know about.
        if self._folded.is_cuda:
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
        self, group: dist.ProcessGroup | None, local_square: torch.Tensor | None
    ) -> torch.Tensor:
        """Collective. Estimates the norm of the ranks' mean gradient. The result is the same on all
        ranks, and is non-finite if any gradient is.

        `local_square` is a one-element tensor with the squared norm of the rank-local gradients,
        which are not averaged.
        """
        sketch = (self._folded * self._signs).view(-1, BINS).sum(0)
        if local_square is not None:
            sketch = torch.cat([sketch, local_square.float()])
        sum_over(group, sketch)
        norm = sketch[:BINS].norm() / dist.get_world_size(group)
        return norm if local_square is None else norm.hypot(sketch[BINS].sqrt())

    def _add(self, piece: torch.Tensor, start: int) -> None:
        """Adds `piece`, which begins at offset `start` of the flat gradient. Element i of that
        gradient is added to entry i % BLOCK, times the random sign of its block."""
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
