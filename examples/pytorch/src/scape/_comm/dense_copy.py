# SPDX-License-Identifier: Apache-2.0
"""Copies dense tensors, such as the first weights, from one rank to others over a slow link.

gloo's broadcast follows a tree whose root sends log2(ranks) copies, on one connection each. Here
the source sends every byte once: each target gets a part, and passes it on to the other targets.
With nodes, each rank of a node does that for its slice, and the node then shares the slices.
"""

import operator
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import compress

import torch
import torch.distributed as dist

from .communicator import Communicator, is_dense
from .host.mailbox import NOTHING, bytes_of, mailbox_of
from .host.priming import prime
from .progress import Progress

# The tensors travel in pieces, of which this many are on their way from the source, and as many
# between the targets. That fills 10 Gbit/s at a round trip of 200 ms.
PIECE_BYTES, IN_FLIGHT = 1 << 25, 4
# The first pieces are shorter, so that none takes long on the slowest links.
FIRST_PIECE_BYTES = 1 << 20

Piece = list[torch.Tensor]  # Vectors of bytes, which are views of the tensors.


def can_slice(tensor: torch.Tensor, device: torch.device | None = None) -> bool:
    """Whether the tensor's bytes can be viewed as one vector, on `device` if that is given. Ranks
    may differ in this, even for tensors of one shape."""
    if not is_dense(tensor) or tensor.is_conj() or tensor.is_neg():
        return False
    return bool(tensor.is_contiguous() and tensor.numel() > 1 and device in (None, tensor.device))


def slice_of(tensor: torch.Tensor, position: int = 0, size: int = 1) -> torch.Tensor:
    """Returns the bytes of `tensor` that cross the link at this position of a node of `size`
    ranks. It requires can_slice()."""
    return tensor.detach().view(-1).view(torch.uint8).tensor_split(size)[position]


def _pieces(vectors: Iterable[torch.Tensor]) -> Iterator[Piece]:
    piece: Piece = []
    room = length = min(FIRST_PIECE_BYTES, PIECE_BYTES)
    for vector in vectors:
        while len(vector):
            piece.append(vector[:room])
            vector, room = vector[room:], room - len(piece[-1])
            if room == 0:
                yield piece
                piece, room = [], (length := min(2 * length, PIECE_BYTES))
    if piece:
        yield piece


class _Relay:
    """Moves pieces from `source` to `targets`. All ranks of `comm` take part, if only to keep the
    order of its exchanges."""

    def __init__(self, comm: Communicator, source: int, targets: Sequence[int]) -> None:
        self._comm, self._source, self._targets = comm, source, targets
        self._free: list[torch.Tensor] = []

    def _start(
        self, sent: dict[int, memoryview], received: dict[int, memoryview]
    ) -> Callable[[], object]:
        ranks = range(self._comm.size)
        lists = ([each.get(rank, NOTHING) for rank in ranks] for each in (sent, received))
        return self._comm.start_on_host("broadcast", *lists)

    def move(self, piece: Piece) -> Iterator[int]:
        """Moves a piece in three stages, and yields after each how many bytes it has completed."""
        rank, lengths = self._comm.rank, [*map(len, piece)]
        is_source, is_target = rank == self._source, rank in self._targets
        size = sum(lengths) if is_source or is_target else 0
        if not self._free or len(self._free[-1]) < size:
            self._free = [torch.empty(size, dtype=torch.uint8, device="cpu")]
        buffer = self._free.pop()
        views, data = buffer[:size].split(lengths) if size else (), bytes_of(buffer)
        bounds = [size * i // len(self._targets) for i in range(len(self._targets) + 1)]
        parts = {to: data[a:b] for to, a, b in zip(self._targets, bounds, bounds[1:])}
        for view, vector in zip(views, piece) if is_source else ():
            view.copy_(vector)
        own = parts.pop(rank, NOTHING)
        wait = self._start(parts if is_source else {}, {self._source: own})
        yield 0
        wait()
        if len(self._targets) > 1:
            wait = self._start(dict.fromkeys(parts, own), parts if is_target else {})
            yield 0
            wait()
        for view, vector in zip(views, piece) if is_target else ():
            vector.copy_(view)
        self._free.append(buffer)
        yield size

    def run(self, pieces: Iterable[Piece], progress: Progress | None) -> None:
        stages: list[deque[Iterator[int]]] = [deque(), deque()]

        def advance(most: int) -> None:
            for stage, later in (stages[0], stages[1]), (stages[1], deque()):
                while len(stage) > most:
                    if (done := next(moving := stage.popleft(), 0)) == 0:
                        later.append(moving)
                    elif progress is not None:
                        progress.add(done)

        for piece in pieces:
            next(moving := self.move(piece))
            stages[0].append(moving)
            advance(IN_FLIGHT)
        advance(0)


def send_vectors(
    comm: Communicator,
    vectors: Sequence[torch.Tensor],
    source: int,
    targets: Sequence[int],
    progress: Progress | None = None,
) -> None:
    """Collective on a group with a mailbox. Copies vectors of bytes from `source` to `targets`.
    Other ranks need only vectors of the same lengths. An error may leave them partly copied."""
    prime(comm.group, comm.memory.device, sum(map(len, vectors)) // 2, warms_up=False)
    if progress is not None:
        progress.restart()
    _Relay(comm, source, targets).run(_pieces(vectors), progress)


def share_slices(within: Communicator, tensors: Sequence[torch.Tensor]) -> None:
    """Collective within a node. Gives all its ranks each rank's slice_of() the tensors."""
    for position in range(within.size):
        within.broadcast_all((slice_of(each, position, within.size) for each in tensors), position)


def copy_from_first(
    replicas: Communicator,
    between: dist.ProcessGroup | None,
    within: dist.ProcessGroup | None,
    tensors: Iterable[torch.Tensor],
    first: int = 0,
) -> None:
    """Collective. Gives all `replicas` the `tensors` of rank `first`, where they differ.
    `within` is this rank's node, if there are nodes, and `between` has its position in each."""
    device = replicas.memory.device
    if replicas.nccl or mailbox_of(between) is None:
        return replicas.broadcast_all(tensors, first)
    received, unequal = replicas.received, replicas.unequal([*tensors])
    goes_sliced = [False] * len(unequal)
    if sum(t.numel() * t.element_size() for t in unequal) > FIRST_PIECE_BYTES:
        # A node's group may take no tensor of another device.
        can = [can_slice(tensor, None if within is None else device) for tensor in unequal]
        goes_sliced = [*map(operator.and_, can, replicas.same(can))]
    long = [*compress(unequal, goes_sliced)]
    short = compress(unequal, map(operator.not_, goes_sliced))
    replicas.broadcast_all(short, first, compares=False)
    replicas.received = received
    if not long:
        return
    comm, node = Communicator(between, device), within and Communicator(within, device)
    position, size = (node.rank, node.size) if node else (0, 1)
    source, in_node = divmod(first, size)
    if node and comm.rank == source:
        node.broadcast_all(long, in_node)
    slices = [slice_of(tensor, position, size) for tensor in long]
    what = f"sending rank {first}'s weights" + f", 1 of {size} slices" * (size > 1)
    progress = Progress(what, sum(map(len, slices))) if replicas.rank == first else None
    send_vectors(comm, slices, source, [r for r in range(comm.size) if r != source], progress)
    if node and comm.rank != source:
        share_slices(node, long)
