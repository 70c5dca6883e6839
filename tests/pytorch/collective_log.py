# SPDX-License-Identifier: Apache-2.0
"""Records the calls of torch.distributed's collectives, independently of scape's report."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest import mock

import torch.distributed as dist
from scape._comm import grouped
from scape._comm.communicator import Communicator

COLLECTIVES = (
    "all_gather",
    "all_gather_into_tensor",
    "all_reduce",
    "all_to_all",
    "all_to_all_single",
    "broadcast",
    "reduce_scatter_tensor",
)
# The exchanges of the mailbox, by the collectives whose place they take on gloo.
POSTED = {
    "all_gather": "all_gather_into_tensor",
    "all_to_all": "all_to_all_single",
    "broadcast": "broadcast",
    "objects": "all_gather_object",
    "maximum": "all_reduce",
}


@dataclass
class Call:
    """Takes the place of the collective's Work."""

    name: str
    ranks: list[int]
    arguments: dict[str, Any]
    beside_another_group: bool
    pending: dist.Work | None

    def wait(self) -> None:
        assert self.pending is not None
        self.pending.wait()
        self.pending = None

    @property
    def works(self) -> list[dist.Work]:
        return [*filter(None, [self.pending])]

    def is_completed(self) -> bool:
        return self.pending is None or self.pending.is_completed()

    def received(self) -> int:
        """An upper bound of the payload bytes that this rank receives."""
        if "posted" in self.arguments:
            return int(self.arguments["posted"])
        if self.name == "broadcast" and self.arguments["src"] == dist.get_rank():
            return 0
        output = next(iter(self.arguments.values()))
        if self.name == "all_to_all":  # a direct all-gather or broadcast
            return sum(block.nbytes for block in output)
        if self.name == "all_gather_into_tensor":
            return int(output.nbytes) // len(self.ranks) * (len(self.ranks) - 1)
        factors = {"all_reduce": 2, "reduce_scatter_tensor": len(self.ranks)}
        return int(output.nbytes) * factors.get(self.name, 1)


@contextmanager
def logged() -> Iterator[list[Call]]:
    calls: list[Call] = []

    def call(name: str, original: Callable[..., Any], *args: object, **kwargs: object) -> object:
        arguments = inspect.signature(original).bind(*args, **kwargs).arguments
        work = original(*args, **kwargs)
        # Nobody waits for the Work of a coalesced collective, since its launch has another.
        is_coalesced = bool(dist.distributed_c10d._world.pg_coalesce_state)
        return note(name, arguments, None if is_coalesced else work)

    def post(
        comm: Communicator, mailbox: Any, kind: str, sent: Any, targets: Any, holds: bool = False
    ) -> object:
        arguments = {"group": comm.group, "posted": sum(len(targets[p]) for p in mailbox.peers)}
        transfer = original_post(comm, mailbox, kind, sent, targets, holds)
        return note(POSTED[kind], arguments, transfer)

    def gather_each(wholes: Any, owns: Any, group: Any, async_op: bool) -> object:
        for whole in wholes:
            note("all_gather_into_tensor", {"output": whole, "group": group}, None)
        return original_gather_each(wholes, owns, group, async_op)

    def broadcast_each(pieces: Any, group: Any, async_op: bool) -> object:
        for tensor, rank in pieces:
            source = dist.get_global_rank(group, rank)
            note("broadcast", {"tensor": tensor, "src": source, "group": group}, None)
        return original_broadcast_each(pieces, group, async_op)

    def note(name: str, arguments: dict[str, Any], work: Any) -> object:
        ranks = dist.get_process_group_ranks(arguments.get("group") or dist.group.WORLD)
        beside = any(c.pending and c.ranks != ranks for c in calls)
        calls.append(Call(name, ranks, arguments, beside, work))
        return calls[-1] if calls[-1].pending else None

    wrappers: dict[str, Any] = {n: partial(call, n, getattr(dist, n)) for n in COLLECTIVES}
    original_post, original_gather_each = Communicator._post, grouped.all_gather_each
    posting = mock.patch.object(Communicator, "_post", post)
    original_broadcast_each = grouped.broadcast_each
    in_nodes = mock.patch.multiple(
        grouped, all_gather_each=gather_each, broadcast_each=broadcast_each
    )
    with mock.patch.multiple(dist, **wrappers), posting, in_nodes:
        yield calls
