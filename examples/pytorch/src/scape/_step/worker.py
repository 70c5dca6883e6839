# SPDX-License-Identifier: Apache-2.0
"""Runs the engines' work in order: at once, on a thread, or on a CUDA stream."""

import atexit
import os
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from queue import SimpleQueue

import torch

from .._comm.communicator import PeerError
from .._comm.device_threads import use_device
from .._torch import internals

Job = Callable[[], object]

# The backward pass waits for the worker thread if more bytes of gradients than this are queued.
QUEUED_BYTES = 8 << 20
# The backward pass stops waiting if the worker thread makes no progress for this long.
PATIENCE_SECONDS = 0.25
EXIT_SECONDS = 10.0  # How long the interpreter waits at exit for a worker thread to finish.
OUT_OF_MEMORY = (
    "scape: this rank has run out of memory within the optimizer, which cannot finish the step; "
    "call regroup() on all ranks"
)


def expect_no_capture(device: torch.device) -> None:
    if device.type == "cuda" and torch.cuda.is_current_stream_capturing():
        raise RuntimeError(
            "scape: step(), and a backward pass with overlap_backward, cannot be captured into a "
            "CUDA graph; capture the model alone, with make_graphed_callables or torch.compile"
        )


class Worker:
    """The base class of workers, which runs each job synchronously in the caller's thread."""

    waited = 0.0  # The seconds for which submit() has blocked its callers.

    def note_producer(self) -> None:
        """Makes the next job wait for the current stream, which writes one of its inputs."""

    def follow_producers(self) -> None:
        """Makes the current stream wait for the streams that note_producer() has recorded."""

    def submit(self, job: Job, reads: Sequence[torch.Tensor] = ()) -> None:
        """Runs `job` after all earlier jobs. `reads` lists its input tensors, which stay valid for
        the job even if the caller frees them."""
        job()

    def submit_waiting(self, job: Job) -> None:
        """Like submit(), for a job that waits for other ranks' backward passes."""
        self.submit(job)

    def overtake(self, job: Job, reads: Sequence[torch.Tensor]) -> None:
        """Like submit(), for a job that need not follow those of submit_waiting()."""
        self.submit(job, reads)

    def share(self, *tensors: torch.Tensor | None) -> None:
        """Keeps these small tensors' memory valid for the jobs, even if the caller frees them."""

    def wait(self) -> None:
        """Orders what the caller does next after all jobs. Raises what one of them has raised."""

    def mark(self) -> Job:
        """Returns a function that waits for the jobs submitted so far. A job of another worker may
        call that function."""
        return lambda: None

    def end_backward(self) -> None:
        """Ends a backward pass. On a GPU, the current stream then waits for the submitted jobs."""

    def stop(self) -> None:
        """Ends the worker: drops the jobs that have not begun, and waits for the one that has."""


class _SideStream(Worker):
    """Has a stream for its jobs, and notes the streams that the next job must wait for."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device, self.stream = device, torch.cuda.Stream(device, priority=-1)
        self._producers: dict[int, torch.cuda.Stream] = {}  # Keyed by the raw stream handle.

    def note_producer(self) -> None:
        address = internals.current_stream_address(self._device.index)
        if address not in self._producers:
            self._producers[address] = torch.cuda.current_stream(self._device)

    def follow_producers(self) -> None:
        for producer in self._producers.values():
            torch.cuda.current_stream(self._device).wait_stream(producer)

    def share(self, *tensors: torch.Tensor | None) -> None:
        for tensor in tensors:
            if tensor is not None:
                tensor.record_stream(self.stream)

    def end_backward(self) -> None:
        # Wait, because a model in a CUDA graph writes its next gradients into the same memory.
        self.wait()


class StreamWorker(_SideStream):
    """Enqueues each job on a side stream. The host never waits.

    With record_stream(), the allocator would reuse a gradient's memory only once the host sees that
    the side stream is done with it, which is late because the host runs far ahead. Instead, the
    worker holds a job's tensors until the next job is submitted. It then makes their producer
    streams wait for the earlier job and frees the tensors, whose memory is reusable at once.

    The producers must not wait for other ranks' backward passes, which could deadlock with a peer
    that is in one of the model's collectives. So jobs that are queued after submit_waiting() use
    record_stream(), and those that may overtake run on the producer's own stream.
    """

    def __init__(self, device: torch.device, waits_for_peers: bool) -> None:
        """`waits_for_peers` says that any job may wait for other ranks, so none holds tensors."""
        super().__init__(device)
        self._holds = self._may_hold = not waits_for_peers
        # While all jobs since submit_waiting() have overtaken, this event follows the other jobs.
        self._ahead: torch.cuda.Event | None = None
        self._held: list[torch.Tensor] = []
        self._held_from: list[torch.cuda.Stream] = []
        self._read = torch.cuda.Event()  # Recorded after the job that reads the held tensors.

    def submit(self, job: Job, reads: Sequence[torch.Tensor] = ()) -> None:
        self.note_producer()
        producers, self._producers = [*self._producers.values()], {}
        for producer in producers:
            self.stream.wait_stream(producer)
        self._release()
        self._held, self._held_from = [*reads], producers
        if reads:
            self._ahead = None
        try:
            with torch.cuda.stream(self.stream):
                job()
        finally:
            self._read.record(self.stream)
            if not self._holds:
                self.let_go()

    def submit_waiting(self, job: Job) -> None:
        if self._holds:
            self._holds, self._ahead = False, self.stream.record_event()
        self.submit(job)

    def overtake(self, job: Job, reads: Sequence[torch.Tensor]) -> None:
        if self._ahead is None:
            return self.submit(job, reads)
        current = torch.cuda.current_stream(self._device)
        current.wait_event(self._ahead)
        self.follow_producers()
        try:
            job()
        finally:
            self._ahead.record(current)
            for producer in self._producers.values():
                producer.wait_event(self._ahead)
            self.note_producer()

    def wait(self) -> None:
        current = torch.cuda.current_stream(self._device)
        current.wait_stream(self.stream)
        if self._ahead is not None:
            current.wait_event(self._ahead)
        self._release()
        self._holds, self._ahead = self._may_hold, None

    def mark(self) -> Job:
        wait: Job = self.stream.record_event().wait
        return wait

    def stop(self) -> None:
        self.wait()

    def let_go(self) -> None:
        """Drops the held tensors without making any stream wait."""
        while self._held:
            self._held.pop().record_stream(self.stream)

    def _release(self) -> None:
        for producer in self._held_from if self._held else ():
            producer.wait_event(self._read)
        self._held = []


class _Backlog:
    """The job queue that a ThreadWorker shares with its thread. It is a separate object so that the
    thread does not keep the worker alive."""

    def __init__(self) -> None:
        self.jobs: SimpleQueue[tuple[Job, int] | None] = SimpleQueue()
        self.changed = threading.Condition()
        self.count = self.bytes = self.ended = 0
        self.stalled = False
        self.error: Exception | None = None
        self.process = os.getpid()

    def run(self) -> None:
        # Use SCHED_BATCH, so that on a shared core a job does not preempt the backward pass.
        with suppress(AttributeError, OSError):  # only Linux has this policy
            if os.sched_getscheduler(0) == os.SCHED_OTHER:  # a policy that the user chose stays
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        while (item := self.jobs.get()) is not None:
            size = item[1]
            try:
                if self.error is None:
                    item[0]()
            except Exception as error:
                self.error = error
            del item  # frees the gradients
            with self.changed:
                self.count, self.bytes, self.stalled = self.count - 1, self.bytes - size, False
                self.ended += 1
                self.changed.notify_all()


_threads: weakref.WeakKeyDictionary[threading.Thread, _Backlog] = weakref.WeakKeyDictionary()


@atexit.register
def _end_threads() -> None:
    """Joins the worker threads at exit, because a thread that returns from C++ into a finalized
    interpreter aborts the process."""
    for thread, backlog in list(_threads.items()):
        if backlog.process == os.getpid():
            backlog.jobs.put(None)
            thread.join(EXIT_SECONDS)


class ThreadWorker(Worker):
    """Runs the jobs on a thread. After one has failed, it runs no more and every call raises."""

    def __init__(self) -> None:
        self._backlog = backlog = _Backlog()
        self._thread = thread = threading.Thread(target=backlog.run, name="scape", daemon=True)
        thread.start()
        _threads[thread] = backlog
        weakref.finalize(self, backlog.jobs.put, None)

    def submit(self, job: Job, reads: Sequence[torch.Tensor] = ()) -> None:
        backlog, size = self._backlog, sum(tensor.nbytes for tensor in reads)
        self._expect_working()
        with backlog.changed:
            # Exceed the queue's size limit while the thread makes no progress. It may be waiting
            # for a rank that in turn waits for this backward pass, as with SyncBatchNorm.
            while size and backlog.bytes > max(QUEUED_BYTES - size, 0) and not backlog.stalled:
                start = time.perf_counter()
                backlog.stalled = not backlog.changed.wait(PATIENCE_SECONDS)
                self.waited += time.perf_counter() - start
            backlog.count, backlog.bytes = backlog.count + 1, backlog.bytes + size
            backlog.jobs.put((job, size))

    def wait(self) -> None:
        backlog = self._backlog
        if backlog.count and backlog.process == os.getpid():
            with backlog.changed:
                backlog.changed.wait_for(lambda: backlog.count == 0)
        self._expect_working()

    def mark(self) -> Job:
        backlog = self._backlog
        with backlog.changed:
            submitted = backlog.ended + backlog.count

        def wait() -> None:
            with backlog.changed:
                backlog.changed.wait_for(lambda: backlog.ended >= submitted)
            self._expect_working()

        return wait

    def stop(self) -> None:
        backlog, stopped = self._backlog, PeerError("scape: the step was interrupted")
        backlog.error = stopped
        backlog.jobs.put(None)
        self._thread.join()
        # Overwrite any error of the last job, whose traceback would keep the engines alive.
        backlog.error = stopped

    def _expect_working(self) -> None:
        if self._backlog.process != os.getpid():
            raise RuntimeError(
                "scape: an optimizer with delay or overlap_backward cannot be used in a forked "
                "process"
            )
        if (error := self._backlog.error) is not None:
            if isinstance(error, torch.cuda.OutOfMemoryError):
                raise PeerError(OUT_OF_MEMORY) from error
            text, kind = str(error), PeerError if isinstance(error, PeerError) else RuntimeError
            raise kind(text if text.startswith("scape") else f"scape: {text}") from error


class ThreadedStreamWorker(_SideStream, ThreadWorker):
    """Enqueues each job on a side stream from a thread, for groups whose waits block the host."""

    def submit(self, job: Job, reads: Sequence[torch.Tensor] = ()) -> None:
        self.note_producer()
        ready, self._producers = [s.record_event() for s in self._producers.values()], {}
        self.share(*reads)
        super().submit(partial(_run_on, self.stream, ready, job), reads)

    def wait(self) -> None:
        super().wait()
        torch.cuda.current_stream(self._device).wait_stream(self.stream)

    def mark(self) -> Job:
        done = torch.cuda.Event()
        super().submit(partial(_run_on, self.stream, (), done.record))
        wait_for_thread = super().mark()

        def wait() -> None:
            wait_for_thread()
            done.wait()

        return wait

    def stop(self) -> None:
        super().stop()
        torch.cuda.current_stream(self._device).wait_stream(self.stream)


def _run_on(stream: torch.cuda.Stream, ready: Sequence[torch.cuda.Event], job: Job) -> None:
    use_device(stream.device)
    with torch.cuda.stream(stream):
        for event in ready:
            stream.wait_event(event)
        job()


def worker_beside(device: torch.device, waits_for_peers: bool, checks_waits: bool) -> Worker:
    """Makes a worker that runs concurrently with the model on `device`. `checks_waits` says that
    waiting for a collective blocks the host, in which case a GPU worker needs a thread too."""
    if device.type != "cuda":
        return ThreadWorker()
    return ThreadedStreamWorker(device) if checks_waits else StreamWorker(device, waits_for_peers)
