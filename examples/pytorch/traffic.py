# SPDX-License-Identifier: Apache-2.0
"""Counts the bytes that this rank receives through torch.distributed, on any transport.

    with Traffic() as traffic:
        step()
    print(traffic.received)

The kernel's counters miss NVLink, shared memory and RDMA. This counts in torch's dispatcher, which
every collective passes: those of DistributedDataParallel's C++ reducer, of its hooks, of FSDP2 and
of scape, in all threads. It counts payload when a call starts, as a ring algorithm moves it. So it
leaves out protocol headers, and what a backend's own algorithm adds or saves. Over gloo, scape
posts receives before their lengths are known, past the dispatcher; its transport counts those.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

# From the bytes of an operator's first argument, its arguments, the rank and the group's size.
Rule = Callable[[int, Sequence[Any], int, int], float]


def _all_to_all_single(n: int, args: Sequence[Any], rank: int, size: int) -> float:
    splits = args[3] or [1] * size
    return float(n - n * splits[rank] / max(sum(splits), 1))


def _all_gather(n: int, args: Sequence[Any], rank: int, size: int) -> float:
    return n - _bytes(args[1])


def _gather(n: int, args: Sequence[Any], rank: int, size: int) -> float:
    return n - _bytes(args[1]) if rank == args[3] else 0


RULES: dict[tuple[str, ...], Rule] = {
    ("allreduce_", "allreduce_coalesced_"): lambda n, args, rank, size: 2 * n * (size - 1) / size,
    ("reduce_scatter_", "_reduce_scatter_base_", "reduce_scatter_tensor_coalesced_"): (
        lambda n, args, rank, size: n * (size - 1)
    ),
    ("allgather_", "_allgather_base_"): _all_gather,
    ("allgather_coalesced_", "allgather_into_tensor_coalesced_"): _all_gather,
    ("alltoall_base_",): _all_to_all_single,
    ("alltoall_",): lambda n, args, rank, size: n - _bytes(args[0][rank]),
    ("broadcast_",): lambda n, args, rank, size: 0 if rank == args[2] else n,
    ("scatter_",): lambda n, args, rank, size: 0 if rank == args[3] else n,
    ("gather_", "gather_into_tensor_"): _gather,
    # A ring that ends at the root begins at the rank after it.
    ("reduce_",): lambda n, args, rank, size: 0 if rank == (args[3] + 1) % size else n,
    ("recv_", "recv_any_source_"): lambda n, args, rank, size: n,
}


def _bytes(value: Any) -> int:
    """Of a tensor or of nested lists of tensors."""
    if not isinstance(value, torch.Tensor):
        return sum(map(_bytes, value))
    return _bytes([value._indices(), value._values()]) if value.is_sparse else int(value.nbytes)


def _posted_ahead() -> int:
    module = sys.modules.get("scape._comm.host.mailbox")
    return 0 if module is None else int(module.Mailbox.received)


class Traffic:
    """A context manager; a process can be inside only one at a time. It may be entered again.

    Attributes:
        received: the bytes so far.
    """

    def __init__(self) -> None:
        self._counted = 0
        self._entered_at: int | None = None  # _posted_ahead() then
        self._lock = threading.Lock()  # DDP's hooks run in other threads

    @property
    def received(self) -> int:
        ahead = 0 if self._entered_at is None else _posted_ahead() - self._entered_at
        return self._counted + ahead

    def __enter__(self) -> Traffic:
        self._entered_at = _posted_ahead()
        # No collective has a kernel for BackendSelect, the last stop before the backend's.
        self._library = torch.library.Library("c10d", "IMPL")
        for names, rule in RULES.items():
            for name in names:
                if hasattr(torch.ops.c10d, name):
                    kernel = partial(self._count, getattr(torch.ops.c10d, name).default, rule)
                    self._library.impl(name, kernel, "BackendSelect", with_keyset=True)
        return self

    def __exit__(self, *_: object) -> None:
        self._library._destroy()
        self._counted, self._entered_at = self.received, None

    def _count(self, operator: Any, rule: Rule, keys: Any, *args: Any) -> Any:
        boxed = next(argument for argument in args if isinstance(argument, torch.ScriptObject))
        group = dist.ProcessGroup.unbox(boxed)
        with self._lock:
            self._counted += round(rule(_bytes(args[0]), args, group.rank(), group.size()))
        return operator.redispatch(keys.remove(torch._C.DispatchKey.BackendSelect), *args)
