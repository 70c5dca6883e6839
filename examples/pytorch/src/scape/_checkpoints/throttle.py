# SPDX-License-Identifier: Apache-2.0
"""Limits the copies to what the training can spare, of the link and of the CPU alike.

It compares each step's time with that of the steps without copies, and steers the streams' window
so that the steps take ALLOWANCE longer on average. If the compute hides the copies, the window
grows until the link is full. Since the steps' own time drifts, the copies pause for a few steps in
each cycle, at the same steps on all ranks.
"""

import math
import time
from collections import deque
from statistics import fmean, median

from .._comm.yielding_stream import LARGEST_WINDOW, LEAST_WINDOW

ALLOWANCE = 0.03
GAIN = 4  # A step that is not slowed widens the window by GAIN * ALLOWANCE.
MOST_EXCESS = 0.5  # A longer step counts as this much longer, since it may hold an evaluation.
CYCLE, PAUSE, DRAIN = 48, 8, 2  # These are steps. The first DRAIN of a pause may still be slowed.
SAMPLES = 18
IDLE_STEPS, LEAST_IDLE_SECONDS = 4, 2.0  # After so long without a step, there is no limit.


class Throttle:
    """Chooses the copies' window from the times of the steps.

    Attributes:
        is_busy: whether any rank is writing or copying files.
        is_awaited: whether the script is waiting for the copies.
    """

    def __init__(self) -> None:
        self.is_busy = self.is_awaited = self._was_busy = False
        self._window: float = 8 * LEAST_WINDOW
        self._usual: deque[float] = deque(maxlen=SAMPLES)
        self._recent: deque[float] = deque(maxlen=SAMPLES)
        self._last_step, self._patience, self._phase = -math.inf, LEAST_IDLE_SECONDS, 0

    def limit(self) -> float:
        """Returns how many bytes a stream may have in flight now."""
        if self.is_awaited or time.monotonic() - self._last_step > self._patience:
            return LARGEST_WINDOW
        return self._window if self._usual and self._phase >= PAUSE else LEAST_WINDOW

    def note_step(self, steps: int, now: float) -> None:
        """Call it after `steps` steps, with the time.monotonic() of that moment."""
        seconds, self._last_step = now - self._last_step, now
        phase, self._phase = self._phase, steps % CYCLE
        was_busy, self._was_busy = self._was_busy or self.is_busy, self.is_busy
        if not 0 < seconds < math.inf:
            return
        self._recent.append(seconds)
        self._patience = max(IDLE_STEPS * median(self._recent), LEAST_IDLE_SECONDS)
        if not was_busy or DRAIN <= phase < PAUSE:
            self._usual.append(seconds)
        elif self._usual and phase >= PAUSE:
            longest = (1 + MOST_EXCESS) * median(self._usual)
            usual = fmean(min(each, longest) for each in self._usual)
            window = self._window * math.exp(
                GAIN * (ALLOWANCE - min(seconds / usual - 1, MOST_EXCESS))
            )
            self._window = min(max(window, LEAST_WINDOW), LARGEST_WINDOW)
