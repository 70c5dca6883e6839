# SPDX-License-Identifier: Apache-2.0
"""Carries a GPU's messages through host memory, so that no kernel or stream waits for a peer.

Starting a transfer enqueues the copy to the host, and returns at once. The group's courier sends
the message when that copy has ended. Whoever needs the result waits for it on the host, and only
then enqueues the copy to the GPU.
"""

import threading
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from ..._core import pinned_bytes
from ..device_threads import use_device
from .mailbox import mailbox_of

Waiter = Callable[[bool], bool]  # see cpp/groups.hpp
# Starts a transfer from one host tensor into another.
HostStart = Callable[[torch.Tensor, torch.Tensor], Waiter]

# A message outside the reserved memory takes pinned memory from torch's cache if it is at most this
# long. That cache never shrinks, so longer ones, such as a flush's, take pageable memory.
CACHED_BYTES = 1 << 20

_streams: weakref.WeakKeyDictionary[dist.ProcessGroup, torch.cuda.Stream]
_streams = weakref.WeakKeyDictionary()


class _Reserve:
    """Lends parts of one block of pinned memory. Any thread may use it."""

    def __init__(self, size: int) -> None:
        self.memory = (
            pinned_bytes(size) if size else torch.empty(0, dtype=torch.uint8, device="cpu")
        )
        self._lent: dict[int, int] = {}  # Maps each part's offset to its end.
        self._reads: list[torch.cuda.Event] = []
        self._lock = threading.Lock()

    def take(self, size: int, stream: torch.cuda.Stream) -> tuple[torch.Tensor, int | None]:
        """Returns memory that is free once `stream` has reached this point, and its offset, which
        is None if the block has no room."""
        with self._lock:
            begin = 0
            for first, end in sorted(self._lent.items()):
                if begin + size <= first:
                    break
                begin = end
            if size == 0 or begin + size > len(self.memory):
                pins = 0 < size <= CACHED_BYTES
                return torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=pins), None
            self._lent[begin] = begin + size
            while self._reads:
                stream.wait_event(self._reads.pop())
        return self.memory[begin : begin + size], begin

    def give_back(self, offset: int, last_read: torch.cuda.Event) -> None:
        with self._lock:
            del self._lent[offset]
            self._reads.append(last_read)


class Staging:
    """Runs one communicator's host transfers on tensors of a GPU."""

    def __init__(self, group: dist.ProcessGroup | None, device: torch.device) -> None:
        self._device, self._reserve = device, _Reserve(0)
        self._mailbox, group = mailbox_of(group), group or dist.group.WORLD
        # The copies to the host run beside the caller's kernels. torch hands out each priority's
        # streams in rotation, so one of the usual priority could later capture a graph.
        if group not in _streams:
            _streams.setdefault(group, torch.cuda.Stream(device, priority=-1))
        self._stream = _streams[group]

    @property
    def pinned_bytes(self) -> int:
        return len(self._reserve.memory)

    def reserve(self, size: int) -> None:
        """Replaces the pinned memory. Transfers in flight keep theirs."""
        if size != self.pinned_bytes:
            self._reserve = _Reserve(0)  # frees the old memory first
            with torch.cuda.device(self._device):
                self._reserve = _Reserve(size)

    def start(
        self, start: HostStart, sent: torch.Tensor, target: torch.Tensor, own: int | None = None
    ) -> Waiter:
        """Calls `start` on host copies of the byte vectors `sent` and `target`, after the current
        stream's work. With `own`, the copy of `sent` lies at that offset in the copy of `target`.

        The result blocks the host until the message has arrived, and then enqueues its copy to
        `target` on the current stream. If the transfer fails, `target` stays as it is."""
        reserve, stream = self._reserve, self._stream
        stream.wait_stream(torch.cuda.current_stream(self._device))
        memory, offset = reserve.take(len(target) + (len(sent) if own is None else 0), stream)
        first = len(target) if own is None else own
        outgoing, incoming = memory[first : first + len(sent)], memory[: len(target)]
        with torch.cuda.stream(stream):
            outgoing.copy_(sent, non_blocking=True)
        sent.record_stream(stream)
        copied = stream.record_event(torch.cuda.Event(blocking=True))

        def send() -> Waiter:
            copied.synchronize()
            return start(outgoing, incoming)

        started = self._in_turn(send)

        def finish(blocks: bool) -> bool:
            if not started()(blocks):
                return False
            current = torch.cuda.current_stream(self._device)
            target.copy_(incoming, non_blocking=True).record_stream(current)
            if offset is not None:
                reserve.give_back(offset, current.record_event())
            return True

        return finish

    def _in_turn(self, send: Callable[[], Waiter]) -> Callable[[], Waiter]:
        def on_courier() -> Waiter:
            use_device(self._device)
            return send()

        if self._mailbox is not None:
            return self._mailbox.courier.submit(on_courier)
        # Without a mailbox, the transfer is one of torch's collectives, which must keep their order
        # with the script's own.
        waiter = send()
        return lambda: waiter


def run_on_copies(run: Callable[..., None], result: torch.Tensor, *others: Any) -> None:
    """Calls `run` with host copies in place of all tensors, and copies the first one back."""
    copy = result.detach().cpu()
    run(copy, *(each.detach().cpu() if torch.is_tensor(each) else each for each in others))
    result.detach().copy_(copy)
