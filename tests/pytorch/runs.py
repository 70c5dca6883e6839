# SPDX-License-Identifier: Apache-2.0
"""A reproducible training run that can be saved and loaded in every supported way."""

from __future__ import annotations

from pathlib import Path

import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from small_model import Model, loss

WAYS = ("dcp", "own", "consolidated")


class Run:
    def __init__(self, **options: object) -> None:
        torch.manual_seed(dist.get_rank())
        self.model = Model()
        options = {"ramp_steps": 2, "max_grad_norm": 0.1, "model": self.model, **options}
        self.optimizer = scape.SparseAdamW(self.model.groups(), 2e-3, **options)
        self._both = {"model": self.model, "optimizer": self.optimizer}

    def weights(self) -> bytes:
        return b"".join(p.detach().cpu().numpy().tobytes() for p in self.model.parameters())

    def train(self, first: int, last: int) -> bytes:
        for step in range(first, last):
            loss(self.model, step).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        return self.weights()

    def save(self, folder: Path) -> None:
        dcp.save(self._both, checkpoint_id=folder / "dcp")
        self._write(folder / f"own{dist.get_rank()}")
        last = dist.get_world_size() - 1
        self.optimizer.consolidate_state_dict(to=last)
        if dist.get_rank() == last:
            self._write(folder / "consolidated")
        dist.barrier()

    def load(self, folder: Path, way: str) -> None:
        if way in ("dcp", "planner"):
            planner = scape.LoadPlanner() if way == "planner" else None
            dcp.load(self._both, checkpoint_id=folder / "dcp", planner=planner)
            return
        path = folder / (f"own{dist.get_rank()}" if way == "own" else way)
        for name, state in torch.load(path, "cpu", weights_only=True).items():
            self._both[name].load_state_dict(state)

    def _write(self, path: Path) -> None:
        torch.save({name: part.state_dict() for name, part in self._both.items()}, path)
