# SPDX-License-Identifier: Apache-2.0
"""Prepares an optimizer's sharded state for the ranks that write a framework's checkpoint."""

from __future__ import annotations

import itertools
import re
import time
import uuid
import warnings
from typing import Any

import torch.distributed as dist

from .. import rank_files
from ..optimizer import SparseOptimizer
from ..rank_files import INDEX, Folder, file_name, gather

PATIENCE_SECONDS = 30.0
_saves = itertools.count()


def state_to_save(
    optimizer: SparseOptimizer, folder: Folder, stem: str, writes: bool, consolidate: bool | None
) -> dict[str, Any]:
    """Collective. Returns what the framework is to put into `folder` where `writes` is true: the
    index of the ranks' files, or the whole state. Without `consolidate` that depends on whether
    all ranks reach the folder: files elsewhere would be neither found nor deleted with it."""
    if consolidate or dist.get_world_size() == 1:
        return whole_state(optimizer, writes)
    if optimizer._sync.replicas.size != dist.get_world_size():
        if consolidate is None:
            return whole_state(optimizer, writes)
        raise ValueError("scape: consolidate_checkpoints=False needs a process_group of all ranks")
    save, stem, reached = _probe(folder, stem, writes)
    if consolidate is None and not all(map(all, reached)):
        return whole_state(optimizer, writes)
    if lost := [rank for rank, folders in enumerate(reached) if not any(folders)]:
        raise ValueError(
            f"scape: with consolidate_checkpoints=False each rank writes into the checkpoint's "
            f"folder, which rank {lost[0]} does not reach; use a shared file system, or "
            "save_on_each_node under Trainer and Accelerate"
        )
    optimizer.release_consolidated_state()
    return rank_files.write(optimizer, folder, stem, save)


def remove_earlier_files(folder: Folder, stem: str, state: dict[str, Any]) -> None:
    """For a folder that is saved to again: deletes the rank files that `state` did not replace."""
    ranks = state[INDEX]["ranks"] if INDEX in state else 0
    current = {file_name(stem, rank, ranks) for rank in range(ranks)}
    folder.remove(folder.rank_files(re.escape(stem)).keys() - current)


def _probe(folder: Folder, stem: str, writes: bool) -> tuple[str, str, list[list[bool]]]:
    """Collective. Returns rank 0's id for this save and its stem, and for each rank whether it
    reaches the folder of each rank that `writes`."""
    own, error = uuid.uuid4().hex, None
    try:
        if writes:
            folder.create(f".scape-{own}")
    except Exception as e:  # the others are to hear of it, whatever it is
        error = f"scape, rank {dist.get_rank()}: cannot write into {folder.location} ({e})"
    try:
        ids, stems, writers, errors = zip(*gather((own, stem, writes, error)))
        if any(errors):
            raise OSError(next(filter(None, errors)))
        seen = [folder.has(f".scape-{writer}") for writer in itertools.compress(ids, writers)]
        return ids[0], stems[0], gather(seen)
    finally:
        if writes and error is None:
            folder.remove([f".scape-{own}"])


def whole_state(optimizer: SparseOptimizer, writes: bool) -> dict[str, Any]:
    """Collective. Returns the state of all ranks where `writes` is true, and {} elsewhere."""
    state: dict[str, Any] = {}
    for rank in itertools.compress(itertools.count(), gather(writes)):
        optimizer.consolidate_state_dict(to=rank)
        if rank == dist.get_rank():
            state = optimizer.state_dict()
        optimizer.release_consolidated_state()
    return state


def wait_for_all_ranks() -> None:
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
