# SPDX-License-Identifier: Apache-2.0
"""Context managers that replace or swallow an exception, without a reference cycle.

From Python 3.12 on, contextlib.contextmanager leaves a cycle from the exception through its
traceback and the generator's frame. That cycle would keep a failed step's whole state in memory
until the next garbage collection.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import wraps
from types import TracebackType
from typing import Any


class Handler:
    """Wraps a context manager, and resets an exception's traceback on exit to avoid a cycle."""

    def __init__(self, manager: AbstractContextManager[None]) -> None:
        self._manager = manager

    def __enter__(self) -> None:
        self._manager.__enter__()

    def __exit__(self, kind: Any, error: Any, traceback: TracebackType | None) -> bool | None:
        try:
            return self._manager.__exit__(kind, error, traceback)
        finally:
            if error is not None:
                error.__traceback__ = traceback


def handler(generator: Callable[..., Iterator[None]]) -> Callable[..., Handler]:
    """Like contextlib.contextmanager, but a handled exception leaves no reference cycle."""
    make = contextmanager(generator)

    @wraps(generator)
    def handling(*args: Any, **kwargs: Any) -> Handler:
        return Handler(make(*args, **kwargs))

    return handling
