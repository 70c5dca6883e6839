# SPDX-License-Identifier: Apache-2.0
"""What lets any thread end a standalone group, together with every wait for its ranks."""

from __future__ import annotations

import os
import sys
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from .connections import disconnect, run_together

Result = TypeVar("Result")

IDLE_THREADS = 4  # the most that are kept: those that wait at once in one optimizer
END_SECONDS = 0.5  # for gloo's destructor, after which it is left to its thread

_idle: list[SimpleQueue[Callable[[], Callable[[], None]]]] = []
os.register_at_fork(after_in_child=_idle.clear)


class PeerError(RuntimeError):
    """Another rank is gone or late, or the process group has been closed."""


def _serve(jobs: SimpleQueue[Callable[[], Callable[[], None]]]) -> None:
    stays = True
    while stays:
        answer = jobs.get()()
        if stays := len(_idle) < IDLE_THREADS:
            _idle.append(jobs)  # first, since the caller may come back at once
        answer()
        del answer


class Lifeline:
    """Shared by a standalone group and all groups derived from it, which end together.

    Attributes:
        reason: why it has been cut, if so.
    """

    def __init__(self) -> None:
        self.reason: str | None = None
        self._branches: weakref.WeakSet[Lifeline] = weakref.WeakSet()
        self._links: weakref.WeakSet[Link] = weakref.WeakSet()
        self._waiting: set[SimpleQueue[Any]] = set()
        self._lock = threading.RLock()

    def add(self, link: Link) -> None:
        with self._lock:
            self._links.add(link)
            if self.reason is not None:
                link.close()

    def branch(self) -> Lifeline:
        """Returns a lifeline that is cut with this one, and can be cut without it."""
        with self._lock:
            self.check()
            self._branches.add(branch := Lifeline())
            return branch

    def cut(self, reason: str) -> None:
        """When it returns, no message is written to this rank's memory any more."""
        with self._lock:
            if self.reason is None:
                self.reason = reason
                # NCCL's abort of one communicator can wait for the kernels of another.
                run_together([link.close for link in self._gpu_links()])
                for link in [*self._links]:
                    link.close()
                for branch in [*self._branches]:
                    branch.cut(reason)
                for answers in self._waiting:
                    answers.put(None)

    def _gpu_links(self) -> list[Link]:
        """Returns the NCCL links of this lifeline and of its branches."""
        with self._lock:
            own = [link for link in self._links if link.device.type == "cuda"]
            return own + [link for branch in self._branches for link in branch._gpu_links()]

    def check(self) -> None:
        if self.reason is not None:
            with self._lock:  # until cut() is done
                raise PeerError(f"scape: the process group is closed, because {self.reason}")

    def run(self, blocking: Callable[[], Result]) -> Result:
        """Calls `blocking` on another thread, which is left behind if the line is cut.

        Nothing but its timeout wakes a wait for a store, or for a message that gloo has begun to
        transfer. On a slow link that is most of a step."""
        answers: SimpleQueue[tuple[Any, BaseException | None] | None] = SimpleQueue()

        def job() -> Callable[[], None]:
            outcome: list[tuple[Any, BaseException | None]] = []
            try:
                outcome.append((blocking(), None))
            except BaseException as error:
                outcome.append((None, error.with_traceback(None)))
            return lambda: answers.put(outcome.pop())

        with self._lock:
            self.check()
            self._waiting.add(answers)
        try:
            try:
                jobs = _idle.pop()
            except IndexError:
                jobs = SimpleQueue()
                threading.Thread(target=_serve, args=[jobs], name="scape-wait", daemon=True).start()
            jobs.put(job)
            answer = answers.get()
        finally:
            with self._lock:
                self._waiting.discard(answers)
        if answer is None or answer[1] is not None:
            self.check()
        assert answer is not None
        try:
            if answer[1] is not None:
                raise answer[1]
            result: Result = answer[0]
            return result
        finally:
            del answer  # an exception that its own frames refer to would keep all that they do


class Link:
    """What is known of one standalone group. It does not keep the group alive.

    Attributes:
        job_ranks: of the group's ranks, among the `job_size` ranks of all replicas.
        address: on which gloo listens, or None for torch's default.
        derived: how often a group of these of its ranks has been made.
    """

    def __init__(
        self,
        backend: Any,
        store: dist.Store,
        device: torch.device,
        address: str | None,
        job_ranks: Sequence[int],
        job_size: int,
        lifeline: Lifeline,
    ) -> None:
        self.backend, self.store, self.device, self.address = backend, store, device, address
        self.job_ranks, self.job_size, self.lifeline = tuple(job_ranks), job_size, lifeline
        self.derived: Counter[tuple[int, ...]] = Counter()
        self.is_open = True
        lifeline.add(self)

    def close(self) -> None:
        """Disconnects this group, and leaves the others of its lifeline open."""
        was_open, self.is_open = self.is_open, False
        if was_open:
            disconnect(self.backend)

    def __del__(self) -> None:
        """gloo's destructor waits for its collectives, and one that was cut off within a message
        lasts until its timeout. So whatever refers to the backend must keep this object too."""
        if self.is_open or self.device.type == "cuda" or sys.is_finalizing():
            return
        last, self.backend = [self.backend], None
        thread = threading.Thread(target=last.clear, name="scape-wait", daemon=True)
        with suppress(RuntimeError):  # no thread starts while the interpreter ends
            thread.start()
            thread.join(END_SECONDS)


links: weakref.WeakKeyDictionary[dist.ProcessGroup, Link] = weakref.WeakKeyDictionary()


def link_of(group: dist.ProcessGroup | None) -> Link | None:
    """None unless the group is standalone."""
    return None if group is None else links.get(group)


def job_ranks(group: dist.ProcessGroup | None) -> tuple[int, ...]:
    """Numbers of the group's ranks that are unique among all replicas, and the same on all ranks.
    Unless the group is standalone, they are the ranks in the default group."""
    if (link := link_of(group)) is not None:
        return link.job_ranks
    return tuple(dist.get_process_group_ranks(group or dist.group.WORLD))


def job_rank(group: dist.ProcessGroup | None) -> int:
    """This rank's number among job_ranks()."""
    link = link_of(group)
    return dist.get_rank() if link is None else link.job_ranks[int(link.backend.rank())]


def job_size(group: dist.ProcessGroup | None) -> int:
    """The number of ranks of all replicas."""
    link = link_of(group)
    return dist.get_world_size() if link is None else link.job_size
