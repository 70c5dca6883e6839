# SPDX-License-Identifier: Apache-2.0
"""FSDP2 within pairs of ranks, which stand for a node, and scape between them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import machine
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from collective_log import logged
from small_model import Model, loss
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard, distribute_tensor

import scape
from scape._model.parameters import Parameter


def against_hybrid_sharding() -> float:
    mesh = init_device_mesh(machine.device().type, (2, 2), mesh_dim_names=("between", "within"))
    torch.manual_seed(1)
    ours, theirs = Model(), Model()
    theirs.load_state_dict(ours.state_dict())
    fully_shard(ours, mesh=mesh["within"])
    fully_shard(theirs, mesh=mesh)
    sparse = scape.SparseAdamW(
        ours.parameters(),
        2e-3,
        density=1,
        wire="float32",
        max_grad_norm=0.1,
        process_group=mesh["between"].get_group(),
        model=ours,
    )
    dense = torch.optim.AdamW(theirs.parameters(), 2e-3, (0.9, 0.95))
    for step in range(10):
        for model in (ours, theirs):
            loss(model, step).backward()
        norm = torch.nn.utils.clip_grad_norm_(theirs.parameters(), 0.1).full_tensor()
        for optimizer in (sparse, dense):
            optimizer.step()
            optimizer.zero_grad()
        assert sparse.report()["gradient_norm"] == pytest.approx(norm.item(), rel=1e-4)
    assert norm > 0.1
    pairs = zip(ours.parameters(), theirs.parameters())
    return max((p.full_tensor() - q.full_tensor()).abs().max().item() for p, q in pairs)


@machine.fsdp2_averages
def test_at_density_1_it_is_hybrid_sharding(ranks):
    assert all(difference < 1e-6 for difference in ranks(4, against_hybrid_sharding))


def train_sparse(folder: Path) -> tuple[list[float], list[bool], list[float], list[float]]:
    mesh = init_device_mesh(machine.device().type, (2, 2), mesh_dim_names=("between", "within"))
    losses, skipped = [], []

    def make() -> dict[str, Any]:
        model = Model()
        fully_shard(model, mesh=mesh["within"])
        group = mesh["between"].get_group()
        optimizer = scape.SparseAdamW(
            model.parameters(), 3e-3, ramp_steps=20, process_group=group, model=model
        )
        return {"model": model, "optimizer": optimizer}

    def train(model: nn.Module, optimizer: torch.optim.Optimizer, steps: range) -> list[float]:
        for step in steps:
            value = loss(model, step)
            value.backward()
            if step == 30 and dist.get_rank() == 3:
                model.hidden.weight.grad.to_local()[0, 0] = torch.nan
            optimizer.step()
            skipped.append(optimizer.report()["skipped"])
            optimizer.zero_grad()
            losses.append(value.item())
        return torch.cat([p.full_tensor().flatten() for p in model.parameters()]).tolist()

    whole, resumed = make(), make()
    train(**whole, steps=range(40))
    dcp.save(whole, checkpoint_id=folder)
    weights = train(**whole, steps=range(40, 50))
    good = resumed["optimizer"].state_dict()
    with pytest.raises(ValueError, match="rank 3: this is not a state"):
        resumed["optimizer"].load_state_dict({} if dist.get_rank() == 3 else good)
    dcp.load(resumed, checkpoint_id=folder)
    return losses, skipped, weights, train(**resumed, steps=range(40, 50))


def test_it_trains_at_10_percent_skips_together_and_resumes(ranks, tmp_path):
    results = ranks(4, train_sparse, tmp_path)
    for losses, skipped, weights, resumed in results:
        assert sum(losses[-10:]) < 0.7 * sum(losses[:10])
        assert [step for step, it in enumerate(skipped) if it] == [30]
        assert weights == resumed == results[0][2]


def train_an_empty_part() -> list[float]:
    """The second rank has no element of a matrix with one row."""
    mesh = init_device_mesh(machine.device().type, (1, 2), mesh_dim_names=("between", "within"))
    model = nn.Linear(100, 1, bias=False, device=machine.device())
    nn.init.ones_(model.weight)
    fully_shard(model, mesh=mesh["within"])
    group = mesh["between"].get_group()
    optimizer = scape.SparseAdamW(model.parameters(), 0.1, ramp_steps=0, process_group=group)
    losses = []
    for _ in range(5):
        value = model(torch.ones(1, 100, device=machine.device())).square().sum()
        value.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(value.item())
    return losses


def test_a_rank_may_have_no_element(ranks):
    for losses in ranks(2, train_an_empty_part):
        assert losses[-1] < 0.9 * losses[0]


def split_over_all() -> None:
    model = Model()
    fully_shard(model)
    scape.SparseAdamW(model.parameters(), ramp_steps=0, model=model)


def test_ranks_with_different_parts_are_an_error(ranks):
    for answer in ranks(2, split_over_all, may_fail=True):
        assert "process_group" in answer


def split_twice() -> bool:
    mesh = init_device_mesh(machine.device().type, (2, 2))
    tensor = distribute_tensor(torch.zeros(4, 4), mesh, [Shard(0), Shard(1)])
    return Parameter("", tensor, 0).split_over() == [mesh.get_group(0), mesh.get_group(1)]


def test_groups_have_the_same_order_on_all_ranks(ranks):
    assert all(ranks(4, split_twice))


def step_beside_fsdp2() -> None:
    mesh = init_device_mesh(machine.device().type, (2, 2), mesh_dim_names=("between", "within"))
    model = Model()
    fully_shard(model, mesh=mesh["within"])
    with pytest.raises(ValueError, match="with FSDP2 within the nodes, leave it out"):
        scape.SparseAdamW(model.parameters(), ramp_steps=0, ranks_per_node=2)
    group = mesh["between"].get_group()
    optimizer = scape.SparseAdamW(model.parameters(), ramp_steps=0, process_group=group)
    for step in range(3):
        loss(model, step).backward()
        with logged() as calls:
            optimizer.step()
        assert calls
        assert not any(call.pending or call.beside_another_group for call in calls)


@pytest.mark.core
def test_no_collective_is_running_when_fsdp2_starts_its_own(ranks):
    ranks(4, step_beside_fsdp2)
