# SPDX-License-Identifier: Apache-2.0
"""What the frameworks' saves have in common, and the consolidation of a state into one file."""

import io
import itertools
import time
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist

from ... import _frameworks
from ..._frameworks import checkpointer_of, expect_in_memory, objects_of
from ..._torch import c10d
from ...optimizer import SparseOptimizer

PATIENCE_SECONDS = 30.0
_meetings = 0


@contextmanager
def overriding(target: object, **attributes: object) -> Iterator[None]:
    before = {name: getattr(target, name) for name in attributes}
    vars(target).update(attributes)
    try:
        yield
    finally:
        vars(target).update(before)


def file_of(content: object) -> bytes:
    torch.save(content, file := io.BytesIO())
    return file.getvalue()


def expect_consolidation(
    optimizers: Sequence[SparseOptimizer],
    writes: bool,
    other_tensors: dict[str, torch.Tensor] | None = None,
) -> None:
    """Collective. Raises on all ranks if whole_state() would refuse to save on any of them.

    Call it before the framework touches a file. `other_tensors` are rank-local tensors that will
    also be saved.
    """
    # Wait first, because the checks below may run collectives if param_groups has changed.
    meet()
    try:
        for optimizer in optimizers:
            checkpointer_of(optimizer).expect_saveable()
            checkpointer_of(optimizer).expect_consolidation(dist.get_rank() if writes else 0)
        expect_in_memory(other_tensors or {})
    except Exception as e:  # any error must be reported to the other ranks
        rank = dist.get_rank()
        meet(f"scape: rank {rank} cannot save: {_frameworks.without_prefix(e, rank)}")
        raise
    meet()


def whole_state(optimizer: SparseOptimizer, writes: bool) -> dict[str, Any]:
    """Collective. Returns the state of all ranks where `writes` is true, and {} elsewhere."""
    state: dict[str, Any] = {}
    for rank in itertools.compress(itertools.count(), objects_of(None, writes)):
        optimizer.consolidate_state_dict(to=rank)
        if rank == dist.get_rank():
            state = optimizer.state_dict()
        optimizer.release_consolidated_state()
    return state


def meet(refusal: str | None = None) -> None:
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
