# SPDX-License-Identifier: Apache-2.0
"""Watches a node's workers and the hub until an attempt is over."""

import math
import signal
import socket
import time
from contextlib import suppress
from queue import Empty

from .._step.stop import STOPPED_STATUS
from .._torch.elastic import Agent
from .job import Job, say
from .line import Kind
from .meeting import Meeting

# After a failure, the other workers have this long to exit. The first time holds if they are about
# to restart, and the second is torchrun's.
RESTART_SECONDS, EXIT_SECONDS = 2.0, 30.0


def _describe(status: int) -> str:
    if status > 0:
        return f"exited with status {status}"
    return f"was ended by signal {-status} ({signal.strsignal(-status)})"


class Attempt:
    """A failure anywhere ends this node's workers at once, whereas a stop lets them save.

    Attributes:
        signals: the signals that the launcher has got. A signal handler may append to it.
        has_failed, has_stopped: whether that has happened to any of the job's workers. Without
            restarts, the failures of other nodes are left to the workers, as under torchrun.
    """

    def __init__(self, job: Job, meeting: Meeting, agent: Agent) -> None:
        self._job, self._meeting, self._agent = job, meeting, agent
        self.signals: list[int] = []
        self.has_failed = self.has_stopped = False
        self._forwarded, self._ended, self._is_over = 0, set[int](), False
        self._deadline = math.inf

    def watch(self, interval: float) -> None:
        while self._check_workers():
            if time.monotonic() > self._deadline:
                self._agent.close()
            self._read_message(interval)
            self._forward_signals()
        self._agent.close()
        self._meeting.line.send(Kind.END)
        while self._waits_for_others():
            self._read_message(interval)
            self._forward_signals()

    def _waits_for_others(self) -> bool:
        """Others that are still saving may need node 0's store, and a scheduler may kill them when
        any launcher exits."""
        if self._is_over:
            return False
        if self.signals or (self.has_failed and not self._job.max_restarts):
            return self.has_stopped and time.monotonic() < self._deadline
        return True

    def _check_workers(self) -> bool:
        """Reports the workers that have ended since the last call. Returns whether any is left."""
        statuses = self._agent.statuses()
        ended = {rank: status for rank, status in statuses.items() if status is not None}
        for rank, status in sorted(ended.items(), key=lambda entry: entry[1] != STOPPED_STATUS):
            if status and rank not in self._ended:
                text = f"rank {rank} ({socket.gethostname()}) {_describe(status)}"
                has_saved = status == STOPPED_STATUS
                self._meeting.line.send(Kind.STOP if has_saved else Kind.FAILURE, text)
                (self._stop if has_saved else self._fail)(text)
        self._ended = {*ended}
        return len(ended) < len(statuses) and not self._agent.is_closed

    def _read_message(self, timeout: float) -> None:
        with suppress(Empty):
            kind, text = self._meeting.inbox.get(timeout=timeout)
            if kind == Kind.STOP:
                self._stop(text)
            elif kind != Kind.END and self._job.max_restarts and not self._is_over:
                self._fail(f"node 0 {text}" if kind == Kind.LOSS else text)
            self._is_over |= kind in (Kind.END, Kind.LOSS)

    def _forward_signals(self) -> None:
        for number in self.signals[self._forwarded :]:
            self._forwarded += 1
            # A data loader's processes would die of SIGTERM, and their worker with them.
            is_stop = number == signal.SIGTERM
            self._agent.send(number, with_children=not is_stop)
            self._allow(self._job.save_time if is_stop else EXIT_SECONDS)

    def _stop(self, cause: str) -> None:
        if not (self.has_stopped or self.has_failed):
            self.has_stopped = True
            say(f"{cause}; the others may finish saving")
            self._allow(self._job.save_time)

    def _fail(self, cause: str) -> None:
        if self.has_failed:
            return
        self.has_failed = True
        say(cause)
        self._allow(EXIT_SECONDS)
        if not (self.has_stopped or self.signals):
            self._agent.send(signal.SIGTERM, with_children=True)
            if self._meeting.start.restarts < self._job.max_restarts:
                self._allow(RESTART_SECONDS)

    def _allow(self, seconds: float) -> None:
        self._deadline = min(self._deadline, time.monotonic() + seconds)
