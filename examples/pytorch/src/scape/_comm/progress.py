# SPDX-License-Identifier: Apache-2.0
"""Shows the progress of a long transfer, so that a slow link does not look like a hang."""

import time

from .notices import announce

SECONDS = 10.0  # between two lines


def _size_text(size: float) -> str:
    return f"{size / 1e9:.1f} GB" if size >= 1e9 else f"{size / 1e6:.0f} MB"


class Progress:
    """Announces `what` is happening once it has lasted SECONDS. `total` is in bytes, if known."""

    def __init__(self, what: str, total: int | None = None) -> None:
        self._what, self._total = what, total
        self.restart()

    def restart(self) -> None:
        self._done = 0
        self._start = self._shown = time.monotonic()

    def add(self, size: int) -> None:
        self._done += size
        if size == 0 or (now := time.monotonic()) <= self._shown + SECONDS:
            return
        self._shown, rate = now, self._done / (now - self._start)
        text = f"{self._what}: {_size_text(self._done)}"
        if self._total is not None:
            text += f" of {_size_text(self._total)}"
        announce(f"{text} at {rate / 1e6:.1f} MB/s")
