# SPDX-License-Identifier: Apache-2.0
"""Brings an optimizer's sharded state to the ranks that write a framework's checkpoint."""

from __future__ import annotations

import itertools
import time
import warnings
from typing import Any

import torch.distributed as dist

from ..optimizer import SparseOptimizer

PATIENCE_SECONDS = 30.0
_saves = itertools.count()


def whole_state(optimizer: SparseOptimizer, writes: bool) -> dict[str, Any]:
    """Collective. Returns the state of all ranks where `writes` is true, and {} elsewhere."""
    _wait_for_all_ranks()
    writers = [False] * dist.get_world_size()
    dist.all_gather_object(writers, writes)
    state: dict[str, Any] = {}
    for rank in itertools.compress(itertools.count(), writers):
        optimizer.consolidate_state_dict(to=rank)
        if rank == dist.get_rank():
            state = optimizer.state_dict()
        optimizer.release_consolidated_state()
    return state


def _wait_for_all_ranks() -> None:
    """Under DDP a script may save on the main process alone. The ranks meet in the store, because
    a collective would then pair up with the next step's, and hang or fail without a reason."""
    store, key = dist.distributed_c10d._get_default_store(), f"scape/save/{next(_saves)}"
    problem = (
        "scape: other ranks have not begun to save this checkpoint. Each holds a part of the "
        "optimizer's state, so save on every rank, not only on the main process"
    )
    if store.add(key, 1) == dist.get_world_size():
        store.set(f"{key}/complete", "")
    start, warned = time.monotonic(), False
    while not store.check([f"{key}/complete"]):
        waited = time.monotonic() - start
        if waited > store.timeout.total_seconds():
            raise RuntimeError(problem)
        if waited > PATIENCE_SECONDS and not warned:
            warnings.warn(problem, stacklevel=3)
            warned = True
        time.sleep(min(0.001 + waited / 10, 1.0))
