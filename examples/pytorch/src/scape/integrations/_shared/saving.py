# SPDX-License-Identifier: Apache-2.0
"""Prepares an optimizer's sharded state for the ranks that write a framework's checkpoint."""

import itertools
import os
import re
import time
import uuid
import warnings
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from ... import _frameworks
from ..._frameworks import checkpointer_of, expect_in_memory, objects_of, rank_files
from ..._torch import c10d
from ...optimizer import SparseOptimizer

PATIENCE_SECONDS = 30.0
_meetings = 0


def state_to_save(
    optimizer: SparseOptimizer,
    folder: rank_files.Folder,
    stem: str,
    writes: bool,
    consolidate: bool | None,
) -> dict[str, Any]:
    """Collective. Returns the optimizer state for the framework to save into `folder`.

    `writes` is true on the ranks that write the framework's file. They get either the whole state,
    or an index of the per-rank files that this call writes. If `consolidate` is None, rank files
    are used only if all ranks can access the folder, since files elsewhere would be neither found
    nor deleted with the checkpoint.
    """
    if not _may_write_rank_files(optimizer, consolidate):
        return whole_state(optimizer, writes)
    save, stem, reached = _probe(folder, stem, writes, required=consolidate is False)
    if consolidate is None and not all(map(all, reached)):
        return whole_state(optimizer, writes)
    optimizer.release_consolidated_state()
    return rank_files.write(optimizer, folder, stem, save)


def _may_write_rank_files(optimizer: SparseOptimizer, consolidate: bool | None) -> bool:
    if consolidate or dist.get_world_size() == 1:
        return False
    has_all_ranks = bool(len(_frameworks.replica_ranks(optimizer)) == dist.get_world_size())
    if consolidate is False and not has_all_ranks:
        raise ValueError("scape: consolidate_checkpoints=False needs a process_group of all ranks")
    return has_all_ranks


def _expect_saveable(
    optimizers: Sequence[SparseOptimizer],
    folder: rank_files.Folder | None,
    writes: bool,
    consolidate: bool | None,
    other_tensors: dict[str, torch.Tensor] | None = None,
) -> None:
    """Collective. Raises on all ranks if state_to_save() would refuse to save on any of them.

    Call it before the framework touches a file. `folder` is the checkpoint's folder or a parent, or
    None to skip the access test. `other_tensors` are rank-local tensors that will also be saved.
    """
    # Wait first, because the checks below may run collectives if param_groups has changed.
    _meet()
    try:
        for optimizer in optimizers:
            checkpointer_of(optimizer).expect_saveable()
            if not _may_write_rank_files(optimizer, consolidate):
                checkpointer_of(optimizer).expect_consolidation(dist.get_rank() if writes else 0)
        expect_in_memory(other_tensors or {})
    except Exception as e:  # any error must be reported to the other ranks
        rank = dist.get_rank()
        _meet(f"scape: rank {rank} cannot save: {_frameworks.without_prefix(e, rank)}")
        raise
    _meet()
    if consolidate is False and folder is not None and dist.get_world_size() > 1:
        _probe(folder, "", writes, required=True)
        # Wait until all probe files are deleted: the framework may count the folder's entries.
        _meet()


def remove_earlier_files(folder: rank_files.Folder, stem: str, state: dict[str, Any]) -> None:
    """Deletes the rank files of an earlier save that `state` did not replace."""
    ranks = state[rank_files.INDEX]["ranks"] if rank_files.INDEX in state else 0
    current = {rank_files.file_name(stem, rank, ranks) for rank in range(ranks)}
    folder.remove(folder.rank_files(re.escape(stem)).keys() - current)


def _probe(
    folder: rank_files.Folder, stem: str, writes: bool, required: bool
) -> tuple[str, str, list[list[bool]]]:
    """Collective. Tests with marker files which ranks can access the writing ranks' folders.

    Returns rank 0's random id for this save, rank 0's stem, and a matrix that says for each rank
    and each writer whether the rank sees the writer's marker. If `required`, raises ValueError
    unless every rank sees at least one. On an error, it removes the folders that it created.
    """
    own, error, made = uuid.uuid4().hex, None, []
    try:
        if writes:
            made = _missing_folders(folder)
            folder.create(f".scape-{own}")
    except Exception as e:  # any error must be reported to the other ranks
        error = f"scape, rank {dist.get_rank()}: cannot write into {folder.location} ({e})"
    try:
        ids, stems, writers, errors = zip(*objects_of(None, (own, stem, writes, error)))
        if any(errors):
            raise OSError(next(filter(None, errors)))
        seen = [folder.has(f".scape-{writer}") for writer in itertools.compress(ids, writers)]
        reached = objects_of(None, seen)
        if required and (lost := [rank for rank, found in enumerate(reached) if not any(found)]):
            raise ValueError(
                f"scape: with consolidate_checkpoints=False each rank writes into the checkpoint's "
                f"folder, which rank {lost[0]} does not reach; use a shared file system, or "
                "save_on_each_node under Trainer and Accelerate"
            )
        made = []
        return ids[0], stems[0], reached
    finally:
        if writes and error is None:
            folder.remove([f".scape-{own}"])
        for path in made:
            with suppress(OSError):  # another rank has put something there
                os.rmdir(path)


def _missing_folders(folder: rank_files.Folder) -> list[str]:
    """Returns which of a local folder and its parents do not exist, innermost first."""
    missing, path = [], folder.location
    while not rank_files.is_url(path) and not os.path.lexists(path):
        missing.append(path)
        path = os.path.dirname(path)
    return missing


def whole_state(optimizer: SparseOptimizer, writes: bool) -> dict[str, Any]:
    """Collective. Returns the state of all ranks where `writes` is true, and {} elsewhere."""
    state: dict[str, Any] = {}
    for rank in itertools.compress(itertools.count(), objects_of(None, writes)):
        optimizer.consolidate_state_dict(to=rank)
        if rank == dist.get_rank():
            state = optimizer.state_dict()
        optimizer.release_consolidated_state()
    return state


def _meet(refusal: str | None = None) -> None:
    """Runs a barrier through the store. If a rank passes an error message as `refusal`, the other
    ranks raise it as a RuntimeError. A rank that times out undoes its arrival, so that a later save
    on all ranks still works.

    Scripts written for DDP may save on the main process alone. A collective would then be matched
    with the other ranks' next step and hang or fail obscurely, so this barrier uses the store.
    """
    global _meetings
    store, key = c10d.default_store(), f"scape/save/{_meetings}"
    problem = (
        "scape: other ranks have not begun to save this checkpoint. Each holds a part of the "
        "optimizer's state, so save on every rank, not only on the main process"
    )
    if refusal is not None:
        store.set(f"{key}/refusal", refusal)
    if store.add(key, 1) == dist.get_world_size():
        store.set(f"{key}/complete", "")
    start, warned = time.monotonic(), False
    try:
        while not store.check([f"{key}/complete"]):
            waited = time.monotonic() - start
            if waited > store.timeout.total_seconds():
                raise RuntimeError(problem)
            if waited > PATIENCE_SECONDS and not warned:
                warnings.warn(problem, stacklevel=5)
                warned = True
            time.sleep(min(0.001 + waited / 10, 1.0))
    except BaseException:
        store.add(key, -1)
        raise
    _meetings += 1
    if refusal is None and store.check([f"{key}/refusal"]):
        raise RuntimeError(store.get(f"{key}/refusal").decode())
