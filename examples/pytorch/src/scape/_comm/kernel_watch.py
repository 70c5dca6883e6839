# SPDX-License-Identifier: Apache-2.0
"""Warns if delayed steps keep NCCL's kernels on the GPU for much of the time, where they slow the
model's. The C++ header detail/comm/nccl/kernel_watch.hpp does the same for its own streams.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from enum import Enum, auto

import torch
import torch.distributed as dist

from . import routes
from .transport import HOST, carrier

# A tail is long if it takes both this time and this fraction of its step.
LONG_MILLISECONDS, LONG_FRACTION = 100, 0.25
# The warning needs this many long tails in a row, so that a flush or a late rank gives none.
LONG_TAILS = 3

_has_warned = False


class _Stage(Enum):
    IDLE = auto()
    AFTER_TAIL = auto()
    RECORDED = auto()
    OFF = auto()


class KernelWatch:
    """Times one tail at a time, the part of a delayed step that runs in the background. It reads
    the time in a later step, once the device has got there, so it never waits.

    Only rank 0 of an NCCL group between machines watches. A worker thread may call run() while the
    trainer's calls check(), since each leaves different stages.
    """

    def __init__(self, group: dist.ProcessGroup, device: torch.device) -> None:
        self._stage, self._in_a_row = _Stage.OFF, 0
        if carrier(group, device) != HOST and group.rank() == 0 and routes.spans_machines(group):
            self._stage = _Stage.IDLE
            self._begin, self._end, self._next = (
                torch.cuda.Event(enable_timing=True) for _ in range(3)
            )

    def run(self, tail: Callable[[], None]) -> None:
        """Calls `tail`, which enqueues its work on the current stream."""
        if self._stage is _Stage.IDLE:
            self._begin.record()
            tail()
            self._end.record()
            self._stage = _Stage.AFTER_TAIL
            return
        if self._stage is _Stage.AFTER_TAIL:
            self._next.record()
            self._stage = _Stage.RECORDED
        tail()

    def check(self) -> None:
        """Call it when a step has ended, since a filter may turn the warning into an error."""
        if self._stage is _Stage.RECORDED and self._next.query():
            tail, step = map(self._begin.elapsed_time, (self._end, self._next))
            self._stage = _Stage.OFF if _has_warned else _Stage.IDLE
            self.note(tail, step)

    def note(self, tail: float, step: float) -> None:
        """Takes the milliseconds of a tail, and those from its start to the next one's."""
        global _has_warned
        is_long = tail >= max(LONG_MILLISECONDS, LONG_FRACTION * step)
        self._in_a_row = self._in_a_row + 1 if is_long else 0
        if self._in_a_row >= LONG_TAILS and not _has_warned:
            _has_warned = True
            warnings.warn(
                f"scape: a delayed step's transfers over NCCL take {tail:.0f} ms of a step of "
                f"{step:.0f} ms. NCCL's kernel holds multiprocessors meanwhile, which can halve "
                'the speed of the model\'s matmuls. Pass transport="host" to avoid that',
                stacklevel=1,
            )
