# SPDX-License-Identifier: Apache-2.0
"""The training loop of the PyTorch workloads."""

from __future__ import annotations

import ctypes
import platform
import time
from collections.abc import Callable

import torch
from torch import Tensor

from .corpus import Corpus
from .fashion_mnist import labelled_images
from .frequent_tokens import cached_text
from .language import Pretrained, cached_tokens
from .llama import Llama
from .method import Method
from .native import Library
from .peers import PEERS
from .ranks import Scape
from .real_language import OBJECTIVES
from .real_models import REAL_MODELS
from .recommender import Recommender
from .regression import LinearRegression, Regression
from .settings import CURVE_STEPS, Run
from .small_language import Experts, ShortFinetune
from .snapshots import Done, Snapshots
from .store import Result, Store
from .vision import FlowMatching, Perceptron, ResNet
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


def float32_workload(run: Run, corpus: Corpus, library: Library) -> Workload:
    if real := REAL_MODELS.get(run.workload):
        return OBJECTIVES[real.objective](real, corpus, library.cache)
    if run.workload == "regression":
        return Regression()
    if run.workload == "linear_regression":
        return LinearRegression()
    if run.workload in ("mlp", "wide"):
        return Perceptron(labelled_images(), wide=run.workload == "wide")
    if run.workload == "recommender":
        return Recommender()
    if run.workload == "resnet":
        return ResNet(labelled_images())
    if run.workload == "flow":
        return FlowMatching(labelled_images())
    if run.workload == "experts":
        return Experts(cached_text(corpus, Experts.vocabulary, library.cache))
    if run.workload in ("short_finetune", "lora"):
        text = cached_text(corpus, ShortFinetune.vocabulary, library.cache)
        return ShortFinetune(text, lora=run.workload == "lora")
    tokens = cached_tokens(corpus, run.model, library.cache)
    if run.workload == "llama":
        return Llama(tokens, library.binary("llama"), run.size)
    return Pretrained(run.model, tokens)


def make_workload(run: Run, corpus: Corpus, library: Library) -> Workload:
    torch.manual_seed(run.seed)
    workload = float32_workload(run, corpus, library)
    if run.weights == "bfloat16":
        workload.round_to_bfloat16()
    return workload


def make_method(run: Run, workload: Workload, library: Library) -> Method:
    if run.method == "scape":
        return Scape(run, workload, library.binary(run.target))
    return PEERS[run.method](run, workload)


def model_weights(run: Run, method: Method) -> Tensor:
    """Rounds master weights to the run's format. The model always gets them as float32."""
    return method.weights.to(getattr(torch, run.weights)).float()


def backward_by_shares(
    shares: list[int], workload: Workload, weights: Tensor, batches: Tensor, gradients: Tensor
) -> float:
    """Divides the batches' rows anew, and weights each rank's gradient by its number of rows."""
    rows, loss = batches.flatten(0, 1), 0.0
    parts = rows.split([len(rows) * share // sum(shares) for share in shares])
    for own, gradient in zip(parts, gradients.zero_()):
        if len(own) > 0:
            loss += len(own) / len(rows) * workload.backward(weights, own[None], gradient[None])
            gradient.mul_(len(shares) * len(own) / len(rows))
    return loss


def backward(run: Run, workload: Workload, method: Method, batches: Tensor) -> float:
    """Gives the method the gradient of each batch, or their mean if it takes only one."""
    weights = model_weights(run, method)
    if run.shares and run.micro_batches == 1:
        return backward_by_shares(run.rank_shares, workload, weights, batches, method.gradients)
    if len(batches) == len(method.gradients):
        return workload.backward(weights, batches, method.gradients)
    gradients = torch.empty(len(batches), weights.shape[1])
    loss = workload.backward(weights, batches, gradients)
    torch.mean(gradients, 0, keepdim=True, out=method.gradients)
    return loss


def fit(
    run: Run,
    workload: Workload,
    method: Method,
    progress: Callable[[str], None],
    snapshots: Snapshots | None = None,
) -> Result:
    done = snapshots.restore(method) if snapshots else Done()
    parts = 1 if run.needs_only_mean_gradient else run.ranks * run.micro_batches
    losses = []
    for step, batch in enumerate(workload.batches(run)):
        # Also for the steps before a snapshot, which advances the random numbers as they did.
        batches = distribute(batch, parts, bool(run.skew))
        if step < done.steps:
            continue
        start = time.process_time()
        loss = backward(run, workload, method, batches)
        losses.append(loss)
        traffic = method.step(step)
        seconds = done.seconds + time.process_time() - start
        done = Done(step + 1, done.traffic + traffic, seconds, done.validation)
        if done.steps in run.evaluation_steps:
            weights = model_weights(run, method)[0]
            done.validation.append(workload.validation_loss(weights, workload.curve_batches))
        if snapshots:
            snapshots.save_if_due(method, done)
        progress(f"{step + 1}/{run.steps}  loss {loss:.3f}")
    return Result(
        loss=workload.validation_loss(model_weights(run, method)[0]),
        parameters=len(workload.initial),
        traffic=done.traffic / run.steps,
        step_ms=1000 * done.seconds / run.steps,
        # A run that has resumed from a snapshot lacks its earlier losses.
        curve=losses if len(losses) == run.steps == CURVE_STEPS else [],
        validation=done.validation,
    )


def train(run: Run, store: Store, progress: Callable[[str], None]) -> Result:
    tune_process()
    workload = make_workload(run, store.corpus, store.library)
    method = make_method(run, workload, store.library)
    snapshots = Snapshots(store.snapshot_folder(run)) if run.resumes else None
    return fit(run, workload, method, progress, snapshots)
