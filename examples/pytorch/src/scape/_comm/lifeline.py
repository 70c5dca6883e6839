# SPDX-License-Identifier: Apache-2.0
"""Lets any thread close a standalone process group and interrupt all waits on it."""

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

IDLE_THREADS = 4  # the most idle threads to keep; one optimizer has this many concurrent waits
END_SECONDS = 0.5  # how long to wait for gloo's destructor before leaving it in the background

_idle: list[SimpleQueue[Callable[[], Callable[[], None]]]] = []
os.register_at_fork(after_in_child=_idle.clear)


class PeerError(RuntimeError):
    """Another rank is gone or late, or the process group has been closed."""


def _serve(jobs: SimpleQueue[Callable[[], Callable[[], None]]]) -> None:
    stays = True
    while stays:
        answer = jobs.get()()
        if stays := len(_idle) < IDLE_THREADS:
            # Become available before answering, since the caller may submit its next job at once.
            _idle.append(jobs)
        answer()
        del answer


class Lifeline:
    """A cancellation token that a standalone group shares with all groups derived from it. Cutting
    the lifeline closes all of these groups.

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
        """Returns a child lifeline. Cutting the parent cuts the child, but not the reverse."""
        with self._lock:
            self.check()
            self._branches.add(branch := Lifeline())
            return branch

    def cut(self, reason: str) -> None:
        """Closes all groups of this lifeline and its branches, and wakes the threads that wait on
        them. After it returns, no incoming message is written to this rank's memory.
        """
        with self._lock:
            if self.reason is None:
                self.reason = reason
                # Abort concurrently, since NCCL's abort of one communicator can wait for the
                # kernels of another.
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
            with self._lock:  # waits until a concurrent cut() has finished
                raise PeerError(f"scape: the process group is closed, because {self.reason}")

    def run(self, blocking: Callable[[], Result]) -> Result:
        """Calls `blocking` on another thread and returns its result. If the lifeline is cut first,
        this raises PeerError and abandons that thread.

        The thread is needed because only a timeout can interrupt a wait for a store, or for a
        message that gloo has begun to transfer. On a slow link, such transfers take most of a step.
        """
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
            # Break the cycle between the exception and this frame, which would keep the locals of
            # all frames in the traceback alive.
            del answer


class Link:
    """The backend, store and ranks of one standalone group. It does not keep the group alive.

    `job_ranks` numbers the group's members among the `job_size` ranks of all replicas. `address` is
    where gloo listens, or None for torch's default. `derived` counts how many subgroups have been
    created for each tuple of members.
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
        """Destroys a closed gloo backend on a background thread. Its destructor waits for its
        collectives, and one that was interrupted in mid-message blocks until its timeout. This
        works only if every holder of the backend also holds this Link.
        """
        if self.is_open or self.device.type == "cuda" or sys.is_finalizing():
            return
        last, self.backend = [self.backend], None
        thread = threading.Thread(target=last.clear, name="scape-wait", daemon=True)
        with suppress(RuntimeError):  # threads cannot start during interpreter shutdown
            thread.start()
            thread.join(END_SECONDS)


links: weakref.WeakKeyDictionary[dist.ProcessGroup, Link] = weakref.WeakKeyDictionary()


def link_of(group: dist.ProcessGroup | None) -> Link | None:
    """Returns the Link of a standalone group, or None for any other group."""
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
