# SPDX-License-Identifier: Apache-2.0
"""Shows a run's progress.

tqdm would leave a thread in the caller's process, and fix its start method for multiprocessing.
"""

import sys
import time

_SECONDS = 0.5  # between two updates
_WIDTH = 79  # A line is padded, so that it covers the previous one.


class Progress:
    """One line on stderr, which terminals and notebooks overwrite in place."""

    def __init__(self, title: str, steps: int) -> None:
        self._title, self._steps = title, steps
        self._began = self._shown = time.monotonic()
        self._show("starting")

    def update(self, step: int, losses: list[float]) -> None:
        """`losses` are those of the ranks' batches in `step`. Step 0 starts the clock."""
        now, is_last = time.monotonic(), step == self._steps
        if step == 0:
            self._began = now
        elif is_last or now - self._shown >= _SECONDS:
            self._shown, spent = now, now - self._began
            clock = (
                f"{spent:.0f} s" if is_last else f"{spent * (self._steps / step - 1):.0f} s left"
            )
            loss = sum(losses) / len(losses)
            self._show(f"step {step} of {self._steps}, loss {loss:#.4g}, {clock}", is_last)

    def _show(self, status: str, is_last: bool = False) -> None:
        line = f"{self._title}: {status}".ljust(_WIDTH)
        print(line, end="\n" if is_last else "\r", file=sys.stderr, flush=True)
