# SPDX-License-Identifier: Apache-2.0
"""One rank's part of one training run."""

import itertools
import random
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from .._comm.communicator import digest, is_dense
from .._comm.hashes import hashes_of
from .._comm.transport import HOST
from . import dense
from .batches import endless, moved, tensors_in
from .job import Job


class Record(NamedTuple):
    """What a rank has measured after `step` steps."""

    step: int
    inputs: str  # a hash of all ranks' batches, or at step 0 of the weights
    training: list[float]  # the loss of this rank's batch; empty at step 0
    validation: list[float]  # the losses of this rank's validation batches, if it has evaluated


def train(job: Job, method: str, seed: int) -> Iterator[Record]:
    """Collective. Yields a record before the first step, and one after each step."""
    _seed_generators("model", seed)
    model = _expect(job.model(), nn.Module, "model()").to(job.device).train()
    optimizer = _optimizer_of(job, method, model)
    schedule = None if job.schedule is None else job.schedule(optimizer)
    yield Record(0, _hash_of([*model.parameters()]), [], _evaluate(job, model))

    stream, evaluated = endless(job.batches), set(job.evaluated_steps())
    for step in range(1, job.steps + 1):
        # All ranks draw the same batches and keep one each, but their dropout must differ.
        _seed_generators("batches", seed, step)
        batches = [*itertools.islice(stream, job.ranks)]
        inputs = _hash_of(batches)
        if job.before_step is not None:
            job.before_step(step - 1, model, optimizer)
        _seed_generators("loss", seed, step, dist.get_rank())
        loss = _loss_of(job, model, batches[dist.get_rank()])
        loss.backward()
        if method == "DDP":
            dense.synchronize(model, optimizer, job.max_grad_norm)
        optimizer.step()
        optimizer.zero_grad()
        if schedule is not None:
            schedule.step()
        if method == "scape" and step == job.steps:
            optimizer.deliver()
        validation = _evaluate(job, model) if step in evaluated else []
        yield Record(step, inputs, [loss.item()], validation)


def _seed_generators(*purpose: object) -> None:
    seed = int.from_bytes(digest(purpose)[:4], "little")
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)


def _expect(value: Any, kind: type, source: str) -> Any:
    if not isinstance(value, kind):
        raise TypeError(
            f"scape: {source} returned a {type(value).__name__}, expected a {kind.__name__}"
        )
    return value


def _optimizer_of(job: Job, method: str, model: nn.Module) -> torch.optim.Optimizer:
    adamw = _expect(job.optimizer(model), torch.optim.AdamW, "optimizer(model)")
    if not {p for group in adamw.param_groups for p in group["params"]} <= {*model.parameters()}:
        raise ValueError("scape: optimizer(model) has parameters that are not of its argument")
    options = {"recipe": "recommended", "max_grad_norm": job.max_grad_norm, **job.options}
    options.pop("optimizer_class", None)
    if method == "scape":
        return job.optimizer_class.from_optimizer(adamw, model=model, **options)
    if job.baseline == "Muon":
        adamw.register_step_pre_hook(dense.DenseMuon(model, options))
    return adamw


def _loss_of(job: Job, model: nn.Module, batch: Any) -> torch.Tensor:
    loss = _expect(job.loss(model, moved(batch, job.device)), torch.Tensor, "loss(model, batch)")
    if loss.numel() != 1:
        raise ValueError(f"scape: the loss has the shape {tuple(loss.shape)}, expected a scalar")
    return loss


def _hash_of(values: Iterable[Any]) -> str:
    tensors = [*filter(is_dense, tensors_in(values))]
    return digest(hashes_of(tensors, HOST) if tensors else []).hex()


def _evaluate(job: Job, model: nn.Module) -> list[float]:
    if job.validation is None:
        return []
    _seed_generators("validation")  # every evaluation shuffles and masks alike
    modes = {module: module.training for module in model.modules()}
    model.eval()
    with torch.no_grad():
        own = itertools.islice(job.validation, dist.get_rank(), None, job.ranks)
        losses = [_loss_of(job, model, batch).item() for batch in own]
    for module, is_training in modes.items():
        module.train(is_training)
    return losses
