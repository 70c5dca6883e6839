# SPDX-License-Identifier: Apache-2.0
"""The folders that releases wrote with scape.Checkpoints resume, and their weights export."""

import shutil
from pathlib import Path

import numpy as np
import pytest
import released_runs as released
import scape
import torch
import torch.distributed as dist
from released_runs import FIXTURES, Record, flat
from safetensors.torch import load_file
from scape import export
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

pytestmark = pytest.mark.gloo_only("the releases recorded these runs on CPUs")
FOLDERS = ["22f0ee2/checkpoints"]
# The first save is in the warm-up, and the second has an update in flight.
FIRST_SAVE, LAST_SAVE, LATER_STEPS = 45, 93, 6
SAVERS = 2


class Job:
    """Its state has an entry of each kind that Checkpoints takes."""

    def __init__(self, folder: Path) -> None:
        self.model = nn.Linear(32, 32)
        for p in self.model.parameters():
            nn.init.zeros_(p)
        self.optimizer = scape.SparseAdamW(
            self.model.parameters(), 2e-3, recipe="recommended", max_grad_norm=1, model=self.model
        )
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.99)
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        self.sharded = distribute_tensor(torch.zeros(6, 2), mesh, [Shard(0)])
        self.counter, self.noise, self.own = torch.zeros(2), torch.Generator(), {}
        names = "model", "optimizer", "schedule", "sharded", "counter", "noise", "own"
        self.checkpoints = scape.Checkpoints(folder, {name: getattr(self, name) for name in names})

    def train(self, steps: range) -> None:
        for step in steps:
            for p in self.model.parameters():
                j = torch.arange(p.numel()).view_as(p).double()
                noise = 0.1 * torch.sin(j + 7 * step + 3 * dist.get_rank())
                ((p - 4 + 0.5 * torch.sin(j * j) + noise).square().sum() / 2).backward()
            self.optimizer.step()
            self.schedule.step()
            self.optimizer.zero_grad()

    def go_on(self) -> Record:
        record = {"saved": flat(self.model.parameters())}
        self.optimizer.deliver()
        record.update(released.moments(self.optimizer), delivered=flat(self.model.parameters()))
        self.train(range(LAST_SAVE, LAST_SAVE + LATER_STEPS))
        self.optimizer.deliver()
        return {**record, "later": flat(self.model.parameters())}


def own_values(rank: int) -> dict:
    return {
        "plain": [rank, 0.5, "text", None, (True, {3})],
        "array": np.arange(3, dtype=np.int16) + rank,
        "tensor": torch.full((2,), rank + 0.5, dtype=torch.bfloat16),
    }


def write(name: str) -> None:
    job, rank = Job(FIXTURES / name / "folder"), dist.get_rank()
    job.sharded.to_local().copy_(torch.arange(12).view(SAVERS, 3, 2)[rank])
    job.counter += 7 + rank
    job.noise.manual_seed(100 + rank)
    job.own.update(own_values(rank))
    for steps in range(FIRST_SAVE), range(FIRST_SAVE, LAST_SAVE):
        job.train(steps)
        job.checkpoints.save(steps.stop)
    job.checkpoints.wait()
    released.write_record(name, job.go_on())


def resume(name: str, folder: Path) -> None:
    job, rank = Job(folder), dist.get_rank()
    assert job.checkpoints.load() == LAST_SAVE == job.schedule.last_epoch
    assert job.optimizer.param_groups[0]["lr"] == pytest.approx(2e-3 * 0.99**LAST_SAVE)
    assert job.sharded.full_tensor().flatten().tolist() == [*range(12)]
    assert job.counter.tolist() == [7 + rank] * 2 and job.noise.initial_seed() == 100 + rank
    assert repr(job.own) == repr(own_values(rank))
    got, want = job.go_on(), released.read_record(name)
    released.expect_same_state(got, want)
    later = 0.02 if dist.get_world_size() == SAVERS else 0.4
    released.expect_same_moves(got, want, delivered=0.02, later=later)
    assert job.checkpoints.load(LAST_SAVE - 1) == FIRST_SAVE == job.schedule.last_epoch


@pytest.mark.parametrize("count", [SAVERS, 1])
@pytest.mark.parametrize("name", FOLDERS)
def test_a_released_folder_resumes(ranks, tmp_path, name, count):
    if released.begin_fixture(name):
        ranks(SAVERS, write, name)
    ranks(count, resume, name, shutil.copytree(FIXTURES / name / "folder", tmp_path / "copy"))


def expect_exported(name: str, folder: Path) -> None:
    export.main([str(folder), str(folder / "model.safetensors")])
    weights, want = load_file(folder / "model.safetensors"), released.read_record(name)
    got = flat([weights["weight"], weights["bias"]])
    assert abs(got - want["delivered"]).sum() < 0.02 * abs(want["saved"] - want["delivered"]).sum()


@pytest.mark.parametrize("name", FOLDERS)
def test_a_released_folder_exports_its_delivered_weights(ranks, tmp_path, name):
    ranks(1, expect_exported, name, shutil.copytree(FIXTURES / name / "folder", tmp_path / "copy"))
