# SPDX-License-Identifier: Apache-2.0
"""The small blocking collectives. A failure is a RuntimeError that names its likely cause."""

from collections.abc import Callable
from functools import partial, reduce
from typing import Any, TypeVar

import numpy as np
import torch
import torch.distributed as dist

from . import plain, routes
from .communicator import Communicator
from .lifeline import link_of
from .lost_connections import while_all_live

T = TypeVar("T")

MOST_ORDERED_ROWS = 16  # up to this many rows are added one by one, with a kernel for each


def _sum(rows: torch.Tensor) -> torch.Tensor:
    return reduce(torch.add, rows.unbind()) if len(rows) <= MOST_ORDERED_ROWS else rows.sum(0)


def _all_reduce(
    comm: Communicator,
    values: torch.Tensor,
    operation: object,
    of_rows: Callable[[torch.Tensor], torch.Tensor],
) -> None:
    """All-reduces `values` in place. NCCL's reduction would destroy the messages' checksums, so
    short messages are all-gathered and verified instead, and reduced locally by `of_rows`. So are a
    GPU's through the host, which gives the same bits.
    """
    is_short = comm.size * values.nbytes <= routes.SHORT_BYTES
    if is_short and (comm.seals or (comm.via_host and comm.size > 1)):
        values.detach().copy_(of_rows(comm.start_gather(values)()))
    else:
        comm.run(dist.all_reduce, values, operation)
        comm.confirm()


def sum_over(group: dist.ProcessGroup | None, values: torch.Tensor) -> None:
    """Sums `values` over the group in place. After an error, a large tensor may hold garbage."""
    _all_reduce(Communicator(group, values.device), values, dist.ReduceOp.SUM, _sum)


def maximum_over(group: dist.ProcessGroup | None, values: torch.Tensor) -> None:
    """Replaces `values` with the elementwise maximum over the group. For errors, see sum_over()."""
    comm = Communicator(group, values.device)
    _all_reduce(comm, values, dist.ReduceOp.MAX, partial(torch.amax, dim=0))


def all_gather(group: dist.ProcessGroup | None, whole: torch.Tensor, own: torch.Tensor) -> None:
    """Fills `whole` with every rank's `own`, in the group's order."""
    comm = Communicator(group, own.device)
    comm.run(dist.all_gather_into_tensor, whole, own)
    comm.confirm()


def all_to_all(
    comm: Communicator, sent: np.ndarray, send_sizes: list[int], receive_sizes: list[int]
) -> np.ndarray:
    """Runs an all-to-all-v on host bytes, via the GPU for NCCL. Returns the received bytes."""
    message = torch.from_numpy(sent).to(comm.carrier)
    arrived = message.new_empty(sum(receive_sizes), dtype=torch.uint8)
    arguments = arrived, message, receive_sizes, send_sizes
    while_all_live(comm, partial(comm.run, dist.all_to_all_single, *arguments))
    comm.confirm(on_host=True)
    result: np.ndarray = arrived.cpu().numpy()
    return result


def _for_objects(group: dist.ProcessGroup | None) -> Communicator:
    """Returns a communicator for Python objects, on the GPU only if the group has no CPU
    backend.
    """
    if "cpu:" in dist.get_backend_config(group) or dist.get_world_size(group) == 1:
        return Communicator(group, torch.device("cpu"))
    link = link_of(group)
    device = link.device if link else torch.device("cuda", torch.cuda.current_device())
    return Communicator(group, device)


def objects_of(group: dist.ProcessGroup | None, own: T) -> list[T]:
    """All-gathers `own` into a list in rank order. It must be data that plain.py can encode."""
    return _for_objects(group).gather_objects(own)


def first_object(group: dist.ProcessGroup | None, own: Any) -> Any:
    comm, data = _for_objects(group), plain.encode(own)
    if comm.size > 1:
        size = comm.gather_sizes(len(data))[0]
        data = data if comm.rank == 0 else bytearray(size)
        comm.broadcast_together([torch.frombuffer(data, dtype=torch.uint8)])
    return plain.decode(data)
