# SPDX-License-Identifier: Apache-2.0
"""A child process whose output is read line by line, within time limits."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]  # of the bundle or the repository; commands run there
interrupted = threading.Event()  # Once it is set, every deadline has passed.


def is_over(deadline: float) -> bool:
    return interrupted.is_set() or time.monotonic() >= deadline


@dataclass(frozen=True)
class Command:
    words: Sequence[str]
    variables: Mapping[str, str]


class Process:
    """Leaving the `with` block kills the process and all its children."""

    def __init__(self, command: Command) -> None:
        self._child = subprocess.Popen(
            command.words,
            env=command.variables,
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self.exit_code: int | None = None  # None unless the process has ended by itself

    def __enter__(self) -> Process:
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._child.pid, signal.SIGKILL)
        self._child.__exit__(None, None, None)

    def lines(self, deadline: float, silence: float = float("inf")) -> Iterator[str]:
        """Ends with the process, at the deadline, or after `silence` seconds without output."""
        assert self._child.stdout is not None
        pipe, rest, heard = self._child.stdout.fileno(), b"", time.monotonic()
        while not is_over(min(deadline, heard + silence)):
            code = self._child.poll()  # Children that it leaves behind may keep the pipe open.
            is_ready = select.select([pipe], [], [], 0.2 if code is None else 0)[0]
            if data := os.read(pipe, 1 << 16) if is_ready else b"":
                *whole, rest = (rest + data).split(b"\n")
                yield from (line.decode(errors="replace") for line in whole)
                heard = time.monotonic()
            elif code is not None:
                self.exit_code = code
                break
            elif is_ready:  # The pipe is closed, and the process is about to end.
                time.sleep(0.01)
        if rest:
            yield rest.decode(errors="replace")

    def ending(self) -> str:
        return "timed out" if self.exit_code is None else f"exit code {self.exit_code}"
