# SPDX-License-Identifier: Apache-2.0
"""The report file, which gets every result at once, and the counts of the verdicts."""

from __future__ import annotations

import re
import threading
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

PASSED, PARTLY, SKIPPED, FAILED, NOT_RUN = VERDICTS = (
    "passed",
    "partly skipped",
    "skipped",
    "FAILED",
    "not run",
)
# As tests/support/device_main.cpp and pytest_plugin.py print it.
VERDICT_LINE = re.compile(rf"\[case ({'|'.join(VERDICTS)})\] (.*)")
KEPT_LINES = 60  # at each end of a case's output


class Report:
    """Appends to the file, so that several commands can share it. Any thread may write."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.counts: dict[str, Counter[str]] = {}
        self._part = ""
        self._lock = threading.Lock()

    def write(self, text: str, *, show: bool = True) -> None:
        with self._lock, self.path.open("a", encoding="utf-8") as file:
            print(text, file=file)
            if show:
                print(text, flush=True)

    def begin(self, part: str) -> None:
        self._part = part
        self.counts[part] = Counter()
        self.write(f"== {part}")

    def case(self, verdict: str, name: str, output: Sequence[str] = ()) -> None:
        """Only failures are shown, and only the file gets their output."""
        with self._lock:
            self.counts[self._part][verdict] += 1
        if len(output) > 2 * KEPT_LINES:
            output = [*output[:KEPT_LINES], "...", *output[-KEPT_LINES:]]
        headline = f"[case {verdict}] {name}"
        self.write("\n    ".join([headline, *output]), show=False)
        if verdict == FAILED:
            print(headline, flush=True)

    def summary(self, part: str) -> str:
        counts = self.counts[part]
        shown = (v for v in VERDICTS if counts[v] or v in (PASSED, SKIPPED, FAILED))
        return ", ".join(f"{counts[verdict]} {verdict}" for verdict in shown)

    def has(self, verdict: str) -> bool:
        return any(counts[verdict] for counts in self.counts.values())
