# SPDX-License-Identifier: Apache-2.0
"""Measures how long this rank takes for a micro-batch, without waiting for the device."""

import time
from collections import deque
from collections.abc import Sequence
from statistics import median_low
from typing import Any

import torch

from .. import _core

# A reading of the host's clock in seconds, or a CUDA event.
Mark = Any


class Stopwatch:
    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._unread: deque[Sequence[Mark]] = deque()
        self._typical = _core.TypicalTime()

    def mark(self, waited: float = 0) -> Mark:
        """Returns the present point in the device's work. On the CPU it leaves out the `waited`
        seconds for which the last micro-batch has waited for other ranks."""
        if self._device.type != "cuda":
            return time.perf_counter() - waited
        event = torch.cuda.Event(enable_timing=True)
        event.record(torch.cuda.current_stream(self._device))
        return event

    def note_step(self, marks: Sequence[Mark]) -> None:
        """Takes the marks before a step's first micro-batch and after each one."""
        if len(marks) > 1:
            self._unread.append(marks)
        elif self.seconds():
            self._typical.skip()

    def seconds(self) -> float:
        """Returns the typical time of a micro-batch, from the steps that the device has finished.
        It is 0 until there are two, because the first may include compiling."""
        on_gpu = self._device.type == "cuda"
        while self._unread and (not on_gpu or all(mark.query() for mark in self._unread[0])):
            marks = self._unread.popleft()
            pairs = zip(marks, marks[1:])
            self._typical.add(
                median_low(a.elapsed_time(b) / 1e3 if on_gpu else b - a for a, b in pairs)
            )
        return float(self._typical.seconds())
