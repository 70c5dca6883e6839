# SPDX-License-Identifier: Apache-2.0
"""What the optimizers ask of process groups, with torch.distributed alone."""

from __future__ import annotations

import ctypes
import hashlib
import itertools
import threading
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Callable, Iterable, Iterator, Sequence

import torch
import torch.distributed as dist

from .._torch import c10d, internals
from . import channels, plain, routes
from .aborts import abort, starting_in_time
from .failures import explain_errors as explain_errors
from .failures import guarded
from .grouped import Grouping
from .hashes import hashes_of
from .heap import off_main_heap
from .host import sockets
from .host.mailbox import NOTHING, Mailbox, Transfer, bytes_of, mailbox_of
from .host.mesh import copy_bytes
from .host.staging import Staging, run_on_copies
from .host.staging import Waiter as Waiter
from .journal import Started
from .lifeline import PeerError as PeerError
from .lifeline import link_of
from .pages import zero_bytes
from .seals import Sealed, next_number, sealed_bytes
from .transport import carrier
from .waits import checks_waits, expect_working, wait_for

PIECE_BYTES = 1 << 26  # of a saved state, on the device at a time
BATCH_BYTES = 1 << 25  # of tensors that are copied into one broadcast
COMPARED_BYTES = 1 << 16  # fewer are sent sooner than compared
HELD_BYTES = 1 << 15  # an all-gather of longer blocks does not wait to share a message

_UNSENT = "a collective was aborted on some rank, and what has arrived is not what was sent"


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """A copy, since view() refuses some strides even of one element."""
    return tensor.new_empty(tensor.numel()).copy_(tensor.detach().flatten()).view(torch.uint8)


def digest(value: object) -> bytes:
    return hashlib.blake2b(repr(value).encode(), digest_size=8).digest()


def _split(memory: memoryview, counts: Sequence[int]) -> list[memoryview]:
    return [memory[end - count : end] for count, end in zip(counts, itertools.accumulate(counts))]


def is_dense(tensor: torch.Tensor) -> bool:
    strided = type(tensor.detach()) is torch.Tensor and tensor.layout == torch.strided
    return strided and not tensor.is_quantized and 0 not in tensor.stride()


class Communicator:
    """Moves bytes of its memory between the ranks of a group: scape's communicator.

    `carrier` is the device in whose memory the group moves them. If that is the host for a GPU's
    bytes, `via_host` copies them there and back.
    """

    def __init__(self, group: dist.ProcessGroup | None, device: torch.device) -> None:
        self.group = group
        self.rank = dist.get_rank(group)
        self.size = dist.get_world_size(group)
        self.memory = torch.empty(0, dtype=torch.uint8, device=device)
        self.extra = self.memory.new_empty(0)  # for one step whose messages exceed `memory`
        self.stagings = [self.memory.new_empty(0)]  # for all-gathers of unequal blocks
        self._free_stagings = {0}
        self.carrier = carrier(group, self.memory.device)
        self.nccl = self.carrier.type == "cuda"
        staged = self.memory.is_cuda and not self.nccl
        self.via_host = Staging(group, self.memory.device) if staged else None
        self.checks_waits = checks_waits(group, self.carrier)
        self.seals = self.nccl and self.size > 1
        self.received = 0  # bytes
        self.grouping = Grouping(group, device)
        self.journal: list[Started] | None = None  # gets NCCL's collectives
        self._first: list[dist.Work] = []  # what the next wait() completes
        self._maxima: list[tuple[Any, torch.Tensor | Sealed, torch.Tensor]] = []  # of any_rank()
        self._staged_maxima: list[tuple[Waiter, torch.Tensor, torch.Tensor]] = []
        self._unsent: torch.Tensor | None = None  # flags that wait for an all-gather to carry them
        self._holder: int | None = None  # the thread that is inside sharing_messages()
        # A Work points to its backend, which must outlive a destroyed default group.
        self._started_on = group

    def _mailbox(self, longest: int = 0) -> Mailbox | None:
        """The group's, if it has one whose slots take `longest` bytes."""
        mailbox = None if self.nccl else mailbox_of(self.group)
        return mailbox if mailbox is not None and longest <= mailbox.capacity else None

    @property
    def shares_messages(self) -> bool:
        """Whether collectives can travel in one message per peer, which saves CPU time."""
        return self._mailbox() is not None

    @contextmanager
    def sharing_messages(self) -> Iterator[None]:
        """Lets this thread's short all-gathers in the block share messages. They leave when the
        thread next waits or starts a longer one, or when the block ends."""
        self._holder = threading.get_ident()
        try:
            yield
            self._send_held()
        finally:
            self._holder = None

    def _send_held(self) -> None:
        if self._holder == threading.get_ident() and (mailbox := self._mailbox()):
            mailbox.send_held()

    def global_rank(self, rank: int) -> int:
        return dist.get_global_rank(self.group or dist.group.WORLD, rank)

    def connect(self, pairwise: bool, direct: bool = False) -> None:
        """Collective. NCCL allocates buffers when a kind of collective first runs, gigabytes for
        `pairwise` messages. In the first step, torch's cache would already hold that memory.
        `direct` is for a group that crosses the slow link: see routes.py."""
        if self.size == 1:
            return
        if self.nccl:
            torch.cuda.empty_cache()
        self.tune()
        if mailbox := self._mailbox():
            with guarded(self.group):
                mailbox.connect()
            return
        sent = torch.zeros(4 * self.size, dtype=torch.float32, device=self.carrier)
        arrived = torch.empty_like(sent)
        if self.nccl and channels.sends_only(self.group):
            return self.run(dist.all_to_all_single, arrived, sent)
        if pairwise:
            self.run(dist.all_to_all_single, arrived, sent)
        else:
            self.run(dist.reduce_scatter_tensor, arrived[:4], sent)
        self.run(dist.all_gather_into_tensor, arrived, sent[:4])
        self.run(dist.all_reduce, sent)
        if direct and self.nccl:
            routes.allow_direct(self.group, machines := self.gather_objects(routes.machine()))
            if pairwise and self.rank == 0:
                backend = c10d.unwrapped_backend(self.group or dist.group.WORLD, sent.device)
                channels.advise(self.group, getattr(backend, "options", None), machines)
            self.run(dist.all_to_all, [*arrived.split(4)], [*sent.split(4)])

    def tune(self) -> None:
        """Collective. Tunes the TCP connections that the group has by now."""
        if self.size > 1 and link_of(self.group) is None:
            with guarded(self.group):
                sockets.tune_on_host(self.group)
        if self.seals:
            with self._tuning("objects"):
                sockets.tune_nccl(self.group, self.memory.device, self.gather_objects)

    def _tuning(self, *kind: object) -> AbstractContextManager[None]:
        """NCCL connects anew for each peer and algorithm, which it chooses by the length."""
        if self.seals and sockets.is_first(self.group, kind):
            return sockets.tuning_new(c10d.group_timeout(self.group, self.memory.device))
        return nullcontext()

    def run(self, collective: Callable[..., Any], *args: Any) -> None:
        """Calls one of torch's collectives on this group, and waits as wait_for() does."""
        if self.via_host and args and torch.is_tensor(args[0]) and args[0].is_cuda:
            return run_on_copies(partial(self.run, collective), *args)
        group, on = self.group, self.carrier
        length = args[0].numel() if args and torch.is_tensor(args[0]) else 0
        with self._tuning(collective, length.bit_length()), guarded(group):
            if link_of(group) is not None or (self.nccl and checks_waits(group, on)):
                expect_working(group, on)
                with starting_in_time(group, on):
                    work = collective(*args, group=group, async_op=True)
                wait_for(group, [work], on)
            else:
                with starting_in_time(group, on):
                    collective(*args, group=group)

    def allocate(self, size: int) -> int:
        self.allocate_extra(0)
        self.memory = self.memory.new_empty(0)  # frees an earlier allocation first
        self.memory = zero_bytes(size, self.memory.device)
        if self.memory.is_cuda:  # the caller fills it on another stream
            torch.cuda.synchronize(self.memory.device)
        return self.memory.data_ptr()

    def allocate_extra(self, size: int) -> int:
        """Replaces `extra`, after the current stream's work."""
        if self.extra.is_cuda and self.extra.numel():
            self.extra.record_stream(torch.cuda.current_stream(self.extra.device))
        self.extra = self.extra.new_empty(0)  # frees the last one first
        self.extra = zero_bytes(size, self.extra.device)
        return int(self.extra.data_ptr())

    def at(self, address: int, size: int) -> torch.Tensor:
        """On the host any address will do, whose memory the caller keeps while it is in use."""
        if 0 <= (offset := address - self.extra.data_ptr()) < self.extra.numel():
            return self.extra.narrow(0, offset, size)
        offset = address - self.memory.data_ptr() if size else 0
        if self.memory.is_cuda or 0 <= offset <= self.memory.numel() - size:
            return self.memory.narrow(0, offset, size)
        return torch.frombuffer((ctypes.c_char * size).from_address(address), dtype=torch.uint8)

    def wait(self, *works: dist.Work) -> None:
        if self._unsent is not None:
            self._send_flags_with(self.memory[:0])
        while self._staged_maxima:
            finish, stacked, flags = self._staged_maxima.pop(0)
            finish(True)
            flags.copy_(stacked.amax(0))
        maxima, self._maxima = self._maxima, []
        self._wait([*(transfer for transfer, _, _ in maxima), *works])
        for _, rows, flags in maxima:
            if not isinstance(rows, Sealed):
                flags.copy_(rows.amax(0).view_as(flags))
            elif self.checks_waits:
                flags.copy_(self._verified(rows).values(flags).amax(0))
            else:  # this rank's own flags do no harm, and the group's next collectives fail
                flags.copy_(torch.where(rows.is_intact(), rows.values(flags).amax(0), flags))

    def _wait(self, works: Sequence[dist.Work]) -> None:
        first, self._first = self._first, []
        with guarded(self.group):
            wait_for(self._started_on, [*first, *works], self.carrier)

    def _complete(self, works: Sequence[dist.Work], blocks: bool) -> bool:
        if blocks:
            self._send_held()
        if not (blocks or all(work.is_completed() for work in works)):
            return False
        self._wait(works)
        return True

    def _start(self, collective: Callable[..., dist.Work], *args: Any) -> dist.Work:
        start = partial(collective, *args, group=self.group, async_op=True)
        if self.nccl:
            self._started_on = self.group or dist.group.WORLD
        with guarded(self.group):
            expect_working(self.group, self.carrier)
            return self.grouping.start(start) if self.nccl else off_main_heap(start)

    def _post(
        self,
        mailbox: Mailbox,
        kind: str,
        sent: list[memoryview],
        targets: list[memoryview],
        holds: bool = False,
    ) -> Transfer:
        transfer = off_main_heap(partial(mailbox.start, kind, sent, targets, holds))
        copy_bytes(targets[self.rank], sent[self.rank])
        return transfer

    def start_on_host(
        self, kind: str, sent: list[memoryview], targets: list[memoryview]
    ) -> Callable[[], object]:
        """Starts an all-to-all of any host memory through the mailbox. The result waits for it."""
        mailbox = self._mailbox()
        assert mailbox is not None
        return partial(self._wait, [self._post(mailbox, kind, sent, targets)])

    def _note(self, started: Started) -> None:
        if self.nccl and self.journal is not None:
            self.journal.append(started)

    def _start_all_gather(self, result: torch.Tensor, own: torch.Tensor) -> dist.Work:
        self._note(Started("all_gather", [own.nbytes], [result.nbytes]))
        return self._start(dist.all_gather_into_tensor, result, own)

    def _start_direct(self, targets: Sequence[torch.Tensor], own: torch.Tensor) -> dist.Work:
        """Sends `own` to every other rank, and receives their blocks."""
        sent, targets = [own] * self.size, [*targets]
        sent[self.rank] = targets[self.rank] = own[:0]
        self._note(Started("all_to_all", [t.nbytes for t in sent], [t.nbytes for t in targets]))
        return self._start(dist.all_to_all, targets, sent)

    def _sealed(self, senders: int, size: int, pair: tuple[int, int] | None = None) -> Sealed:
        return Sealed(senders, size, next_number(self.group, pair), self.memory.device)

    def expect_intact(self, is_intact: torch.Tensor, on_host: bool = False) -> None:
        """Raises PeerError for a broken seal. Where the host does not wait, the device stops at an
        assertion instead, so that nothing can read what later kernels would make of the message."""
        if not (on_host or self.checks_waits):
            internals.assert_on_device(is_intact, f"scape: {_UNSENT}")
        elif not is_intact:
            with guarded(self.group):
                if self.checks_waits:
                    abort(self.group or dist.group.WORLD, self.memory.device, _UNSENT)
                raise dist.DistNetworkError(_UNSENT)

    def _verified(self, message: Sealed, on_host: bool = False) -> Sealed:
        self.expect_intact(message.is_intact(), on_host)
        return message

    def _start_sealed(self, own: torch.Tensor) -> tuple[dist.Work, Sealed]:
        message = self._sealed(self.size, own.nbytes)
        message.values(own)[self.rank].copy_(own.detach())
        message.seal(self.rank)
        rows = message.rows
        if routes.is_direct(self.group, rows.nbytes):
            return self._start_direct(rows.unbind(), rows[self.rank]), message
        return self._start_all_gather(rows.flatten(), rows[self.rank]), message

    def gather_sealed(self, own: torch.Tensor, on_host: bool = False) -> torch.Tensor:
        """Over NCCL: every rank's `own`, stacked. `on_host` lets the host wait in any case."""
        work, message = self._start_sealed(own)
        self._wait([work])
        return self._verified(message, on_host).values(own)

    def _start_staged(self, own: torch.Tensor, holds: bool = False) -> tuple[Waiter, torch.Tensor]:
        """Starts to gather every rank's `own` through the host, and returns them stacked."""
        rows = own.new_empty(self.size, own.numel())
        result = rows.flatten().view(torch.uint8)
        finish = self._all_gather(as_bytes(own), result, [own.nbytes] * self.size, holds)
        return finish, rows.view(self.size, *own.shape)

    def start_gather(self, own: torch.Tensor) -> Callable[[], torch.Tensor]:
        """Starts to gather every rank's `own`. The result waits, and returns them stacked."""
        if self.nccl:
            work, message = self._start_sealed(own)
        else:
            wait, rows = self._start_staged(own)

        def finish() -> torch.Tensor:
            if not self.nccl:
                wait(True)
                return rows
            self._wait([work])
            return self._verified(message).values(own)

        return finish

    def _gather_bytes(self, own: bytearray, sizes: Sequence[int]) -> list[bytearray]:
        if mailbox := self._mailbox():
            rows, sent = [*map(bytearray, sizes)], [memoryview(own)] * self.size
            self._wait([self._post(mailbox, "objects", sent, [*map(memoryview, rows)])])
            return rows
        padded = torch.frombuffer(own.ljust(max(sizes)), dtype=torch.uint8)
        if self.nccl:
            every = self.gather_sealed(padded, on_host=True).cpu()
        else:
            every = [torch.empty_like(padded) for _ in sizes]
            self.run(dist.all_gather, every, padded)
        return [bytearray(bytes_of(row[:size])) for row, size in zip(every, sizes)]

    def gather_sizes(self, own: int) -> list[int]:
        rows = self._gather_bytes(bytearray(own.to_bytes(8, "little")), [8] * self.size)
        return [int.from_bytes(row, "little") for row in rows]

    def gather_objects(self, own: Any) -> list[Any]:
        """Every rank's `own`, which must be data that plain.py can encode."""
        rows = [data := plain.encode(own)]
        if self.size > 1:
            rows = self._gather_bytes(data, plain.checked_lengths(self.gather_sizes(len(data))))
        return [*map(plain.decode, rows)]

    def confirm(self, on_host: bool = False) -> None:
        """Collective. Call it between a collective that has no seal and the use of its result.

        A rank that checks its waits sends this message only if it has not aborted. Any other needs
        a first round to find that out."""
        for _ in range(self.seals * (1 if self.checks_waits else 2)):
            self.gather_sealed(self.memory[:0], on_host)

    def exchange(
        self, send: int, send_counts: Sequence[int], recv: int, recv_counts: Sequence[int]
    ) -> Waiter:
        self.received += sum(recv_counts) - recv_counts[self.rank]
        sent, target = self.at(send, sum(send_counts)), self.at(recv, sum(recv_counts))
        start = partial(self._exchange, self._mailbox(), send_counts, recv_counts)
        return self.via_host.start(start, sent, target) if self.via_host else start(sent, target)

    def _exchange(
        self,
        mailbox: Mailbox | None,
        send_counts: Sequence[int],
        recv_counts: Sequence[int],
        sent: torch.Tensor,
        target: torch.Tensor,
    ) -> Waiter:
        if mailbox is not None:
            blocks = _split(bytes_of(sent), send_counts), _split(bytes_of(target), recv_counts)
            return partial(self._complete, [self._post(mailbox, "all_to_all", *blocks)])
        self._note(Started("all_to_all", send_counts, recv_counts))
        work = self._start(dist.all_to_all_single, target, sent, [*recv_counts], [*send_counts])
        return partial(self._complete, [work])

    def all_gather(self, send: int, recv: int, counts: Sequence[int]) -> Waiter:
        own, result = self.at(send, counts[self.rank]), self.at(recv, sum(counts))
        is_direct = self.nccl and routes.is_direct(self.group, result.nbytes)
        if self.nccl and not is_direct and min(counts) != max(counts):
            return self._padded_all_gather(own, result, counts)
        self.received += result.numel() - own.numel()
        if self._unsent is not None and min(counts) == max(counts):
            return self._all_gather_with_flags(own, result)
        if self.nccl and not is_direct:
            work = self._start_all_gather(result, own)
            return partial(self._complete, [work])
        holds = self._holder == threading.get_ident() and max(counts) <= HELD_BYTES
        return self._all_gather(own, result, counts, holds)

    def _all_gather(
        self, own: torch.Tensor, result: torch.Tensor, counts: Sequence[int], holds: bool = False
    ) -> Waiter:
        start = partial(self._gather_blocks, self._mailbox(), counts, holds)
        if self.via_host is not None:
            return self.via_host.start(start, own, result, sum(counts[: self.rank]))
        return start(own, result)

    def _gather_blocks(
        self,
        mailbox: Mailbox | None,
        counts: Sequence[int],
        holds: bool,
        own: torch.Tensor,
        result: torch.Tensor,
    ) -> Waiter:
        if mailbox is not None:
            sent, targets = [bytes_of(own)] * self.size, _split(bytes_of(result), counts)
            transfer = self._post(mailbox, "all_gather", sent, targets, holds)
            return partial(self._complete, [transfer])

        blocks = result.split(list(counts))
        if own.data_ptr() != blocks[self.rank].data_ptr():
            blocks[self.rank].copy_(own)
        if self.nccl:
            return partial(self._complete, [self._start_direct(blocks, own)])
        # Twice as fast as gloo's all-gather, which goes through a copy.
        works = [
            self._start(dist.broadcast, block, self.global_rank(rank))
            for rank, block in enumerate(blocks)
            if block.numel() > 0
        ]
        return partial(self._complete, works)

    def _send_flags_with(self, own: torch.Tensor) -> torch.Tensor:
        """Returns the rows that hold the ranks' `own` after the next wait()."""
        flags, self._unsent = self._unsent, None
        assert flags is not None
        work, message = self._start_sealed(torch.cat([flags, own]))
        self._maxima.append((work, message, flags))
        return message.payloads[:, len(flags) :]

    def _all_gather_with_flags(self, own: torch.Tensor, result: torch.Tensor) -> Waiter:
        blocks = self._send_flags_with(own)

        def finish(_: bool) -> bool:
            self.wait()
            result.view_as(blocks).copy_(blocks)
            return True

        return finish

    def _padded_all_gather(
        self, own: torch.Tensor, result: torch.Tensor, counts: Sequence[int]
    ) -> Waiter:
        """For blocks too unequal for the optimizer to pad in its own memory, which torch would send
        with one broadcast per rank. Damping's bases may travel beside a delayed step's changes,
        so each all-gather in flight has a buffer of its own."""
        longest, slot = max(counts), min(self._free_stagings, default=len(self.stagings))
        size = self.size * longest
        if slot == len(self.stagings):
            self.stagings.append(self.memory.new_zeros(size))
        elif self.stagings[slot].numel() < size:
            self.stagings[slot] = self.memory.new_zeros(size)
        self._free_stagings.discard(slot)
        padded = self.stagings[slot][:size]
        blocks = padded.split(longest)
        blocks[self.rank][: own.numel()] = own
        self.received += padded.numel() - longest
        work = self._start_all_gather(padded, blocks[self.rank])

        def finish(_: bool) -> bool:
            self._wait([work])
            if padded.is_cuda:  # it may have been started on another stream
                padded.record_stream(torch.cuda.current_stream(padded.device))
            torch.cat([block[:count] for block, count in zip(blocks, counts)], out=result)
            self._free_stagings.add(slot)
            return True

        return finish

    def send_state(self, state: torch.Tensor, to: int) -> None:
        """Sends bytes in host memory to receive_state(), without a copy of the whole."""
        for piece in (torch.tensor([state.numel()]), *state.split(PIECE_BYTES)):
            if self.seals:
                message = self._sealed(1, piece.nbytes, (self.rank, to))
                message.values(piece).copy_(piece)
                message.seal(0)
                piece = message.rows
            self._point_to_point(dist.isend, piece.to(self.carrier), to)

    def receive_state(self, source: int) -> torch.Tensor:
        self._receive(length := torch.empty(1, dtype=torch.int64, device="cpu"), source)
        state = torch.empty(int(length), dtype=torch.uint8, device="cpu")
        for piece in state.split(PIECE_BYTES):
            self._receive(piece, source)
        return state

    def _receive(self, piece: torch.Tensor, source: int) -> None:
        if not self.seals:
            return self._point_to_point(dist.irecv, piece, source)
        message = self._sealed(1, piece.nbytes, (source, self.rank))
        self._point_to_point(dist.irecv, message.rows, source)
        piece.copy_(self._verified(message, on_host=True).values(piece)[0])

    def _point_to_point(self, start: Callable[..., Any], tensor: torch.Tensor, peer: int) -> None:
        """In a batch, because for a plain send NCCL may make and keep a communicator per pair."""
        operation = dist.P2POp(start, tensor, self.global_rank(peer), self.group)
        with self._tuning(start, peer), guarded(self.group):
            with starting_in_time(self.group, tensor.device):
                works = dist.batch_isend_irecv([operation])
            wait_for(self.group, works, tensor.device)

    def broadcast(self, tensor: torch.Tensor, source: int = 0) -> None:
        whole = tensor.detach().contiguous()
        if self.seals and self.rank != source and tensor.is_contiguous():
            whole = whole.clone()
        real = torch.view_as_real(whole) if whole.is_complex() else whole  # for gloo in torch 2.7
        self.run(dist.broadcast, real, self.global_rank(source))
        self.confirm(on_host=True)
        tensor.detach().copy_(whole)

    def _broadcast_sealed(self, message: Sealed, source: int) -> None:
        row = message.rows[0]
        if self.rank == source:
            message.seal(0)
        if self.size * row.nbytes <= routes.SHORT_BYTES and routes.is_direct(self.group, 0):
            targets = [row if rank == source else row[:0] for rank in range(self.size)]
            self._wait([self._start_direct(targets, targets[self.rank])])
        else:
            self.run(dist.broadcast, row, self.global_rank(source))
        if self.rank != source:
            self._verified(message)

    def unequal(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        """Collective. Leaves out those that all ranks have alike."""
        dense = {i: t for i, t in enumerate(tensors) if is_dense(t) and t.numel() > 0}
        if self.size == 1 or sum(t.nbytes for t in dense.values()) < COMPARED_BYTES:
            return tensors
        same = dict(zip(dense, self.same(hashes_of([*dense.values()], self.memory.device))))
        return [tensor for i, tensor in enumerate(tensors) if not same.get(i)]

    def broadcast_all(
        self, tensors: Iterable[torch.Tensor], source: int = 0, compares: bool = True
    ) -> None:
        """In few messages of bounded size. Over a slow link, dense_copy.py is faster."""
        batches: list[list[torch.Tensor]] = []
        room = 0
        received = self.received  # which counts steps
        for tensor in self.unequal([*tensors]) if compares else tensors:
            if not is_dense(tensor) or tensor.nbytes > BATCH_BYTES // 2:
                self.broadcast(tensor, source)
            elif tensor.nbytes > 0:
                if tensor.nbytes > room:
                    batches.append([])
                    room = BATCH_BYTES
                batches[-1].append(tensor.detach())
                room -= tensor.nbytes
        for batch in batches:
            self.broadcast_together(batch, source)
        self.received = received

    def broadcast_together(self, tensors: Sequence[torch.Tensor], source: int = 0) -> None:
        """In one message."""
        for tensor, piece in self.broadcast_copies(tensors, source):
            tensor.copy_(piece)

    def broadcast_copies(
        self, tensors: Sequence[torch.Tensor], source: int = 0
    ) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Changes no tensor, but pairs each with a copy of rank `source`'s. Empty on that rank."""
        tensors = sorted(tensors, key=lambda t: -t.element_size())  # which keeps each one aligned
        sizes = [t.nbytes for t in tensors]
        sealed = self._sealed(1, sum(sizes)) if self.seals else None
        message = sealed.payloads[0] if sealed else self.memory.new_empty(sum(sizes))
        pieces = [p.view(t.dtype).view(t.shape) for t, p in zip(tensors, message.split(sizes))]
        for tensor, piece in zip(tensors, pieces) if self.rank == source else ():
            piece.copy_(tensor.detach())
        if mailbox := self._mailbox(message.nbytes):
            on_host = message.cpu()
            sent = [bytes_of(on_host) if self.rank == source else NOTHING] * self.size
            targets = [bytes_of(on_host) if r == source else NOTHING for r in range(self.size)]
            self._wait([self._post(mailbox, "broadcast", sent, targets)])
            message.copy_(on_host)
        elif sealed:
            self._broadcast_sealed(sealed, source)
        else:
            self.broadcast(message, source)
        if self.rank == source:
            return []
        self.received += sealed.rows.nbytes if sealed else message.nbytes
        return [*zip(tensors, pieces)]

    def any_rank(self, flags: torch.Tensor, defer: bool = False, holds: bool = False) -> None:
        """Starts to make flags the largest of all ranks', which they are after the next wait().
        Where a rank is gone, this operation fails on all at once, and not all others do.

        NCCL runs a group's messages one after another, a trip each. With `defer`, a vector of
        bytes travels in the next all_gather(), if there is one before wait(). With `holds`, it
        travels with any next collective of a group that shares_messages."""
        self.received += self.bytes_of_maximum(flags)
        if self.via_host is not None and flags.is_cuda:
            self._staged_maxima.append((*self._start_staged(flags, holds), flags))
            return
        if mailbox := self._mailbox():
            rows = flags.new_empty(self.size, flags.numel())
            sent = [bytes_of(as_bytes(flags))] * self.size
            targets = _split(bytes_of(rows.flatten()), [flags.nbytes] * self.size)
            transfer = self._post(mailbox, "maximum", sent, targets, holds)
            self._maxima.append((transfer, rows, flags))
            return
        if self.seals and defer:
            self._unsent = flags
            return
        if self.seals:
            self._maxima.append((*self._start_sealed(flags), flags))
            return
        self._first = [self._start(dist.all_reduce, flags, dist.ReduceOp.MAX)]

    def bytes_of_maximum(self, flags: torch.Tensor) -> int:
        """What any_rank() receives."""
        if self.seals:
            return sealed_bytes(flags.nbytes) * (self.size - 1)
        return int(flags.nbytes) * (self.size - 1 if self._mailbox() else 2)

    def same(self, values: Sequence[object]) -> list[bool]:
        """Collective, in one message. For each value, whether all ranks have the same repr()."""
        digests = torch.frombuffer(bytearray().join(map(digest, values)), dtype=torch.uint8)
        bounds = torch.stack([digests, ~digests]).to(self.carrier)
        if self.seals:
            self.received += self.bytes_of_maximum(bounds)
            bounds = self.gather_sealed(bounds, on_host=True).amax(0)
        else:
            with explain_errors():
                self.any_rank(bounds)
            self.wait()
        largest, complement = bounds.cpu().view(torch.int64)
        return list((largest == ~complement).tolist())
