# SPDX-License-Identifier: Apache-2.0
"""One rank of each method."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import scape
import torch
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from ..convergence.peers import PEERS
from ..convergence.peers.diloco import LocalSteps
from ..convergence.settings import Run
from ..convergence.shapes import hidden_matrices
from ..convergence.workload import Workload
from .exchange import Exchange
from .pace import PacedModel, sleep_until

DDP_BUCKET_MIB = 0.45  # three buckets; more, or one, were slower


class Replica(ABC):
    @abstractmethod
    def compute(self, batch: Tensor, end: float, seconds: float) -> float:
        """Takes the gradient in `seconds`, until the moment `end`. Returns how late that was."""

    @abstractmethod
    def update(self, step: int) -> bool:
        """Returns whether the common weights are new. The last step leaves nothing in flight."""

    @abstractmethod
    def weights(self) -> Tensor:
        """A copy of the weights that the ranks have in common."""

    def report(self) -> list[tuple[float, float]]:
        """Returns the last update's seconds of waiting and its density, if the method tells."""
        return []


class TorchReplica(Replica):
    optimizer: Any

    def __init__(self, run: Run, workload: Workload) -> None:
        self.run = run
        self.model = PacedModel(workload)
        self.module: torch.nn.Module = self.model
        self.adamw = {"betas": (run.beta1, run.beta2), "weight_decay": run.weight_decay}

    def compute(self, batch: Tensor, end: float, seconds: float) -> float:
        self.optimizer.zero_grad()
        self.module(batch, end, seconds).backward()
        return self.model.late

    def update(self, step: int) -> bool:
        for group in self.optimizer.param_groups:
            group["lr"] = self.run.lr_at(step)
        self.optimizer.step()
        return True

    def weights(self) -> Tensor:
        return self.model.flat()


class DdpReplica(TorchReplica):
    def __init__(self, run: Run, workload: Workload) -> None:
        super().__init__(run, workload)
        self.module = DistributedDataParallel(
            self.model, gradient_as_bucket_view=True, bucket_cap_mb=DDP_BUCKET_MIB
        )
        # Builds of torch without CUDA refuse the hook by its name, though gloo can run it.
        self.module.register_comm_hook(None, lambda _, bucket: bf16_compress_hook(None, bucket))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), **self.adamw, fused=True)

    def update(self, step: int) -> bool:
        if self.run.clip:
            torch.nn.utils.clip_grad_norm_(self.model.parameters(), self.run.clip)
        return super().update(step)


class ScapeReplica(TorchReplica):
    def __init__(self, run: Run, workload: Workload) -> None:
        super().__init__(run, workload)
        same_name = (
            "density",
            "least_density",
            "ramp_steps",
            "ramp_power",
            "wire",
            "lag",
            "block_length",
        )
        options = {key: getattr(run, key) for key in same_name}
        if run.damping:
            options["damping"] = run.damping
        if run.delay:
            options["delay"] = run.delay
        if run.delay_start >= 0:
            options["delay_start"] = run.delay_start
        if run.buckets:
            residual = getattr(torch, run.residual)
            options.update(overlap_backward=True, buckets=run.buckets, residual_dtype=residual)
        options.update(self.adamw, max_grad_norm=run.clip or None, model=self.model)
        if not run.muon:
            self.optimizer = scape.SparseAdamW(self.model.parameters(), **options)
            return
        hidden = [*zip(self.model.tensors, hidden_matrices(workload.module, workload.parameters))]
        groups = [
            {"params": [p for p, is_hidden in hidden if is_hidden == use], "use_muon": use}
            for use in (True, False)
        ]
        self.optimizer = scape.SparseMuon(groups, momentum=run.beta1, **options)

    def update(self, step: int) -> bool:
        super().update(step)
        if self.run.delay and step + 1 == self.run.steps:
            self.optimizer.deliver()
        return True

    def report(self) -> list[tuple[float, float]]:
        report = self.optimizer.report()
        return [(report["wait_ms"] / 1e3, report["density"])]


class LocalStepsReplica(Replica):
    def __init__(self, run: Run, workload: Workload, folder: Path) -> None:
        self.run = run
        self.workload = workload
        self.method = cast(LocalSteps, PEERS[run.method](replace(run, ranks=1), workload))
        exchanges = math.ceil(run.steps / run.interval)
        self.method.send = Exchange(self.method.transfers(run.ranks), exchanges, folder).send

    def compute(self, batch: Tensor, end: float, seconds: float) -> float:
        self.workload.backward(self.method.weights, batch[None], self.method.gradients)
        return sleep_until(end)

    def update(self, step: int) -> bool:
        self.method.step(step)
        return (step + 1 - self.run.overlap) % self.run.interval == 0

    def weights(self) -> Tensor:
        return self.method.shared.clone()


def make_replica(run: Run, workload: Workload, folder: Path) -> Replica:
    """Collective. `folder` is one that the ranks share."""
    if run.method == "dense":
        return DdpReplica(run, workload)
    if run.method == "scape":
        return ScapeReplica(run, workload)
    return LocalStepsReplica(run, workload, folder)
