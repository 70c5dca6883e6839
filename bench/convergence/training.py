# SPDX-License-Identifier: Apache-2.0
"""The training loop of the PyTorch workloads."""

from __future__ import annotations

import ctypes
import platform
import time
from collections.abc import Callable

import torch

from .corpus import Corpus
from .language import Pretrained, cached_tokens
from .llama import Llama
from .method import Method
from .native import Library
from .peers import PEERS
from .prototype import prototype
from .ranks import Scape
from .regression import Regression
from .settings import Run
from .snapshots import Done, Snapshots
from .store import Result, Store
from .workload import Workload, distribute

M_TRIM_THRESHOLD, M_MMAP_MAX = -1, -4  # from glibc's malloc.h


def tune_process() -> None:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    if platform.libc_ver()[0] == "glibc":
        # Keep freed memory, or every step pays the page faults of its activations again.
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(M_TRIM_THRESHOLD, 2**31 - 1)
        mallopt(M_MMAP_MAX, 0)


def make_workload(run: Run, corpus: Corpus, library: Library) -> Workload:
    torch.manual_seed(run.seed)
    if run.workload == "regression":
        return Regression()
    tokens = cached_tokens(corpus, run.model, library.cache)
    if run.workload == "llama":
        return Llama(tokens, library.binary("llama"), run.size)
    return Pretrained(run.model, tokens, transpose=run.damping > 0)


def make_method(run: Run, workload: Workload, library: Library) -> Method:
    if run.method == "scape":
        return Scape(run, workload, library.binary("ranks"))
    if run.method == "prototype":
        return prototype(run, workload)
    return PEERS[run.method](run, workload)


def fit(
    run: Run,
    workload: Workload,
    method: Method,
    progress: Callable[[str], None],
    snapshots: Snapshots | None = None,
) -> Result:
    done = snapshots.restore(method) if snapshots else Done()
    for step, batch in enumerate(workload.batches(run)):
        # Also for the steps before a snapshot, which advances the random numbers as they did.
        batches = distribute(batch, len(method.gradients), bool(run.skew))
        if step < done.steps:
            continue
        start = time.process_time()
        loss = workload.backward(method.weights, batches, method.gradients)
        traffic = method.step(step)
        done = Done(step + 1, done.traffic + traffic, done.seconds + time.process_time() - start)
        if snapshots:
            snapshots.save_if_due(method, done)
        progress(f"{step + 1}/{run.steps}  loss {loss:.3f}")
    return Result(
        loss=workload.validation_loss(method.weights[0]),
        parameters=len(workload.initial),
        traffic=done.traffic / run.steps,
        step_ms=1000 * done.seconds / run.steps,
    )


def train(run: Run, store: Store, progress: Callable[[str], None]) -> Result:
    tune_process()
    workload = make_workload(run, store.corpus, store.library)
    method = make_method(run, workload, store.library)
    snapshots = Snapshots(store.snapshot_folder(run)) if run.resumes else None
    return fit(run, workload, method, progress, snapshots)
