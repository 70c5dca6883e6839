# SPDX-License-Identifier: Apache-2.0
"""Starts a group's messages from a thread, once a GPU has produced them."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from typing import TypeVar

Result = TypeVar("Result")

_NAME = "scape-courier"


class Courier:
    """Runs jobs in order. Its thread starts with the first job."""

    def __init__(self) -> None:
        self._thread: ThreadPoolExecutor | None = None

    def submit(self, job: Callable[[], Result]) -> Callable[[], Result]:
        """Returns a function that waits for `job`, and returns or raises its result."""
        self._thread = self._thread or ThreadPoolExecutor(1, _NAME)
        try:
            return self._thread.submit(job).result
        except RuntimeError:  # At the interpreter's exit the thread ends, after its last job.
            self._thread.shutdown()
        done = Future[Result]()
        done.set_result(job())
        return done.result

    def finish(self, seconds: float | None = None) -> None:
        """Waits for all jobs, unless one of them is the caller."""
        if self._thread is not None and not threading.current_thread().name.startswith(_NAME):
            with suppress(RuntimeError):
                wait([self._thread.submit(int)], seconds)
