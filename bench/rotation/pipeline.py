# SPDX-License-Identifier: Apache-2.0
"""An asynchronous pipeline with weight stashing, simulated on one device.

Stage s of P, counted from 0, runs both passes of a batch on the weights that it had P - 1 - s steps
earlier. It clips that gradient by itself, and applies it to its current weights.
"""

from __future__ import annotations

import copy
from typing import Any

import torch
import torch.distributed as dist
from rotated_adam import RotatedAdam, parameter_groups
from torch import Tensor

from .gpt import Gpt
from .settings import ADAM, DAMPED, Run


def make_optimizer(run: Run, model: Gpt) -> torch.optim.Optimizer:
    adamw: dict[str, Any] = {"betas": (0.9, run.size.beta2), "weight_decay": 0.01}
    if run.method == ADAM:
        return torch.optim.AdamW(model.parameters(), **adamw, fused=True)
    if run.method == DAMPED:
        import scape  # the other methods run without it

        if not dist.is_initialized():
            backend = "gloo" if model.head.weight.is_cpu else "nccl"
            dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)
        dense: dict[str, Any] = {"density": 1.0, "wire": "float32"}
        return scape.SparseAdamW(model.parameters(), **adamw, **dense, damping=8, model=model)
    return RotatedAdam(parameter_groups(model, [model.head.weight]), **adamw, variant=run.method)


class Stage:
    """Keeps the last `delay + 1` versions of the weights in a ring."""

    def __init__(self, current: list[Tensor], stale: list[Tensor], delay: int) -> None:
        self.current, self.stale = [p.detach() for p in current], [p.detach() for p in stale]
        self.versions = [[p.clone() for p in self.current] for _ in range(delay + 1)]

    def advance(self, step: int) -> None:
        """Stores the current weights, and gives the stale model those of `delay` steps ago."""
        torch._foreach_copy_(self.versions[step % len(self.versions)], self.current)
        torch._foreach_copy_(self.stale, self.versions[(step + 1) % len(self.versions)])


class Pipeline:
    def __init__(self, run: Run, device: torch.device) -> None:
        torch.manual_seed(run.seed)
        self.run, self.model = run, Gpt(run.size).to(device)
        self.stale_model = copy.deepcopy(self.model)
        self.optimizer = make_optimizer(run, self.model)
        self.pairs = [*zip(self.model.stages(run.stages), self.stale_model.stages(run.stages))]
        self.stages = [Stage(*pair, run.stages - 1 - s) for s, pair in enumerate(self.pairs)]

    def step(self, step: int, batch: Tensor) -> None:
        for stage in self.stages:
            stage.advance(step)
        self.stale_model(batch).backward()
        for current, stale in self.pairs:
            torch.nn.utils.clip_grad_norm_(stale, 1.0, foreach=True)
            for p, old in zip(current, stale):
                p.grad, old.grad = old.grad, None
        for group in self.optimizer.param_groups:
            group["lr"] = self.run.lr_at(step)
        self.optimizer.step()
        self.optimizer.zero_grad()

    def state_dict(self) -> dict[str, Any]:
        states = {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}
        return {**states, "versions": [stage.versions for stage in self.stages]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])
        for stage, versions in zip(self.stages, state["versions"]):
            for own, saved in zip(stage.versions, versions):
                torch._foreach_copy_(own, saved)
