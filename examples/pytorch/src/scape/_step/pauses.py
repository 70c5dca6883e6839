# SPDX-License-Identifier: Apache-2.0
"""Measures how long saves have held up the training, which the engines' clocks take for compute."""

import time
from collections.abc import Iterator

from .._comm.handlers import handler

_seconds = 0.0  # All saves of this process have taken so long.


@handler
def saving() -> Iterator[None]:
    """Counts the block's time. A block within another one does not count twice."""
    global _seconds
    before, begin = _seconds, time.perf_counter()
    try:
        yield
    finally:
        _seconds = before + time.perf_counter() - begin


class Pauses:
    """Gives each step of one optimizer the saves since the step before."""

    def __init__(self) -> None:
        self._first = _seconds
        self._totals = _seconds, _seconds, _seconds  # at the last three steps

    def note_step(self) -> None:
        self._totals = *self._totals[1:], _seconds

    def add_to(self, report: dict[str, float], is_in_flight: bool) -> None:
        """While the last step `is_in_flight`, a report describes the one before."""
        before, total = self._totals[:2] if is_in_flight else self._totals[1:]
        report["wait_ms"] += 1e3 * (total - before)
        report["total_wait_ms"] += 1e3 * (total - self._first)
