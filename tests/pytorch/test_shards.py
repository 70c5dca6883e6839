# SPDX-License-Identifier: Apache-2.0
"""Balanced shards, states with other shards, and the shapes of the collectives."""

from __future__ import annotations

from unittest import mock

import machine
import pytest
import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from collective_log import logged
from conftest import Ranks
from forking import on_ranks
from runs import WAYS, Run
from scape._comm import routes
from torch import nn


def message_length() -> int:
    # With equal shards the last message would be 1.4 times the others.
    model = nn.Linear(512, 512).to(machine.device())
    optimizer = scape.SparseAdamW(model.parameters(), density=0.01, ramp_steps=0)
    optimizer.step()
    with logged() as calls:
        optimizer.step()
    return sum(call.received() for call in calls if call.name == "all_to_all_single")


def test_messages_are_balanced_when_biases_come_last(ranks: Ranks) -> None:
    lengths = ranks(3, message_length)
    assert max(lengths) < 1.1 * min(lengths)


@on_ranks(2)
def test_saved_shards_are_adopted_unless_a_part_is_corrupt(tmp_path):
    saved = Run()
    n = saved.optimizer.memory()["residual"] // 4
    engine = saved.optimizer._replica.parameter_sets[0].engine
    engine._start([0, (n + 127) // 128 * 64, n])  # as ea9d5b1 cuts them
    saved.train(0, 4)
    saved.save(tmp_path)
    expected, balanced = saved.train(4, 8), Run().train(0, 8)
    assert expected != balanced
    for way in WAYS:
        for steps in 0, 2:
            run = Run()
            run.train(0, steps)
            run.load(tmp_path, way)
            assert run.train(4, 8) == expected

    run, state = Run(), saved.optimizer.state_dict()
    run.train(0, 4)
    if dist.get_rank() == 1:
        state["state"][0]["scape"]["1"][-100] ^= 1
    with pytest.raises(ValueError, match="rank 1"):
        run.optimizer.load_state_dict(state)
    assert run.train(4, 8) == balanced


@pytest.mark.core
@on_ranks(2)
def test_a_state_of_another_density_loads_whole(tmp_path):
    def own_state(run: Run) -> torch.Tensor:
        return run.optimizer.state_dict()["state"][0]["scape"][str(dist.get_rank())]

    saved = Run(density=0.5)
    saved.train(0, 3)
    with mock.patch("scape._comm.communicator.PIECE_BYTES", 50_000):
        saved.save(tmp_path)
    for way in WAYS:
        run = Run(density=0.02)
        assert own_state(run).shape != own_state(saved).shape
        run.load(tmp_path, way)
        assert torch.equal(own_state(run), own_state(saved))
        run.train(3, 5)
        assert run.optimizer.report()["density"] < 0.05

    foreign = torch.zeros(3, dtype=torch.uint8)
    tree = {"model": {"norm.bias": foreign}}
    metadata = dcp.FileSystemReader(tmp_path / "dcp").read_metadata()
    dcp.DefaultLoadPlanner().set_up_planner(tree, metadata)
    assert tree["model"]["norm.bias"] is foreign


@on_ranks(3)
def test_the_nccl_ring_gathers_equal_blocks_without_broadcasts():
    routes.SHORT_BYTES = 0
    run = Run(density=0.01)
    run.optimizer._replica.parameter_sets[0].comm.nccl = True
    with logged() as calls:
        weights = run.train(0, 5)
    assert weights == Run(density=0.01).train(0, 5)
    staging = run.optimizer._replica.parameter_sets[0].comm.stagings[0]
    assert staging.numel() > 0  # some counts were unequal
    flags = [] if machine.on_gpu() else ["all_reduce"]
    assert {c.name for c in calls} == {*flags, "all_to_all_single", "all_gather_into_tensor"}
    blocks = [c.received() // 2 for c in calls if c.name == "all_gather_into_tensor"]
    assert all(block % 16 == 0 for block in blocks[1:] if block > 8)  # not the start check or sums


@pytest.mark.parametrize("count", [2, 3])
@on_ranks()
def test_a_chunked_all_to_all_delivers_every_element(count):
    """With a large eps, the first step shows the size of each element of the mean gradient."""
    weight = nn.Parameter(torch.zeros(2048, 2048, device=machine.device()))
    optimizer = scape.SparseAdamW([weight], 1.0, eps=1.0, density=1, wire="float32")
    values = torch.rand(weight.shape, generator=torch.Generator().manual_seed(1)).to(weight.device)
    weight.grad = values * (dist.get_rank() + 1)
    with logged() as calls:
        optimizer.step()
    mean = values * (dist.get_world_size() + 1) / 2
    assert (weight + mean / (mean + 1)).abs().max() < 1e-5
    # Of two ranks, the second round holds only a rank's own shard. On NCCL each would take a trip.
    rounds = 1 if machine.on_gpu() else count - 1
    assert sum(call.name == "all_to_all_single" for call in calls) == rounds
