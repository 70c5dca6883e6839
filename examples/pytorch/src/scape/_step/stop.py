# SPDX-License-Identifier: Apache-2.0
"""Turns a SIGTERM to any rank into a request to stop, which all ranks see after the same step.

The flag rides in the StepAgreement between the replicas, and with the skip flag between the parts
of a split model, so it costs no message.
"""

from __future__ import annotations

import os
import signal
import threading
from types import FrameType

import torch

from .._engine.posts import Posts

STOPPED_STATUS = 128 + signal.SIGTERM.value  # A shell reports this for a process that SIGTERM ends.


class _Handler:
    """Notes a SIGTERM, and passes it on to the handler that it has replaced."""

    has_fired = False

    def __init__(self) -> None:
        self.replaced = signal.getsignal(signal.SIGTERM) or signal.SIG_DFL

    def __call__(self, number: int, frame: FrameType | None) -> None:
        _Handler.has_fired = True
        if callable(self.replaced):
            self.replaced(number, frame)


def catch_sigterm() -> None:
    """Installs the handler, also after a framework has replaced it. Only the main thread can."""
    is_installed = isinstance(signal.getsignal(signal.SIGTERM), _Handler)
    if not is_installed and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, _Handler())


def _uninstall_in_child() -> None:
    """A forked process takes no steps, and multiprocessing ends it with SIGTERM."""
    _Handler.has_fired = False
    if isinstance(handler := signal.getsignal(signal.SIGTERM), _Handler):
        signal.signal(signal.SIGTERM, handler.replaced)


os.register_at_fork(after_in_child=_uninstall_in_child)


def has_had_sigterm() -> bool:
    return _Handler.has_fired


class StopVotes:
    """Keeps the ranks' combined flags of the last steps. They are read one step late with a delay,
    and one more on a GPU, so that reading never waits for the step that has just begun."""

    def __init__(self) -> None:
        self._posts, self._steps, self._readable = Posts(2), 0, 0

    def begin_step(self, is_delayed: bool, device: torch.device) -> int:
        """Returns the step's number for post()."""
        self._steps += 1
        self._readable = self._steps - is_delayed - (device.type == "cuda")
        return self._steps

    def post(self, number: int, votes: torch.Tensor) -> None:
        self._posts.post(number, votes)

    def is_requested(self) -> bool:
        return any(self._posts.read(self._readable))
