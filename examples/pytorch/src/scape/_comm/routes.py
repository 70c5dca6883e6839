# SPDX-License-Identifier: Apache-2.0
"""Chooses between direct sends and NCCL's ring, in the same way on all ranks of a group.

With P ranks, a ring takes P - 1 one-way latencies, and direct sends take one. But a ring sends the
data to each machine only once, and does not need a connection to every peer.
"""

import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from weakref import WeakKeyDictionary

import torch.distributed as dist

SHORT_BYTES = 256 << 10  # a collective is short if all ranks' blocks total at most this

# The number of machines of each group that may send directly.
_machines: WeakKeyDictionary[dist.ProcessGroup, int] = WeakKeyDictionary()


def machine() -> str:
    """Identifies this machine in the way that NCCL does."""
    boot = ""
    with suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()
    return os.environ.get("NCCL_HOSTID", socket.gethostname() + boot)


def allow_direct(group: dist.ProcessGroup | None, machines: Sequence[str]) -> None:
    """Enables direct sends for a group that connects all pairs of ranks. Others use the ring."""
    _machines[group or dist.group.WORLD] = len(set(machines))


def is_direct(group: dist.ProcessGroup | None, total_bytes: int) -> bool:
    count = _machines.get(group := group or dist.group.WORLD)
    return count is not None and (total_bytes <= SHORT_BYTES or count == group.size())
