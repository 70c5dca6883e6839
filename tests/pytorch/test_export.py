# SPDX-License-Identifier: Apache-2.0
"""`python -m scape.export` gives the weights that deliver() would, bitwise."""

import json

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from checkpointed import SHORT, are_equal, exported, files_of, save_at
from safetensors.torch import load_model
from small_model import Model
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard


class Conv1D(nn.Linear):
    """Damping takes a layer of this name for a transposed one."""


def mixed():
    """Has two dtypes, a transposed layer, and a matrix with other strides."""
    model = Model()
    model.hidden = Conv1D(64, 256).to(machine.device())
    model.frozen.weight = nn.Parameter(model.frozen.weight.T.contiguous().T)
    model.tokens.bfloat16().register_forward_hook(lambda _, __, x: x.float())
    model.norm.register_forward_hook(lambda _, __, x: x.bfloat16())
    return model


@pytest.mark.parametrize(
    ("sites", "options"),
    [
        ("ab", {}),
        ("abb", {"make": mixed, "overlap_backward": True, "buckets": 2}),
        ("aabb", {"ranks_per_node": 2}),
        ("ab", {"recipe": "adaptive"}),
        pytest.param("aaabbb", {"ranks_per_node": 3, "buckets": 3}, marks=pytest.mark.slow),
        pytest.param("aabb", {"sharded": True}, marks=machine.fsdp2_averages),
        pytest.param("ab", {"delay": 0}, marks=pytest.mark.slow),
        pytest.param("ab", {"damping": 0, "delay": 1, "wire": "float32"}, marks=pytest.mark.slow),
        pytest.param(
            "ab", {"recipe": "slow_links", "save_mean_residual": True}, marks=pytest.mark.slow
        ),
    ],
    ids=[
        "recipe",
        "mixed",
        "nodes",
        "adaptive",
        "buckets",
        "fsdp2",
        "undelayed",
        "lossless",
        "mean",
    ],
)
def test_it_writes_the_delivered_weights(ranks, tmp_path, sites, options):
    expected = ranks(len(sites), save_at, tmp_path, [6], sites, options)[0]
    assert are_equal(exported(tmp_path / "b"), expected)


@pytest.mark.gloo_only("the files do not depend on the device")
def test_it_says_what_it_passes_over(ranks, tmp_path, capfd):
    earlier = ranks(2, save_at, tmp_path, [3])[0]
    ranks(2, save_at, tmp_path, [4])
    assert are_equal(exported(tmp_path / "a", "--step", "3"), earlier)
    assert exported(tmp_path / "a", "--name", "teacher") is None
    assert "no module 'teacher', only ['model']" in capfd.readouterr().err
    (file,) = files_of(tmp_path / "a", 4, 1)
    torch.save(0, file)
    assert are_equal(exported(tmp_path / "a"), earlier)
    (file,) = files_of(tmp_path / "a", 4, 0)
    header, tensors = torch.load(file)
    torch.save((json.dumps({**json.loads(header), "ranks": 0}), tensors), file)
    assert exported(tmp_path / "a", "--step", "4") is None
    assert "no usable checkpoint of step 4" in capfd.readouterr().err
    assert "part-1-of-3.pt is corrupt" in (log := (tmp_path / "a" / "log").read_text())
    assert f"{file} is corrupt" in log


def prune(root, resumes):
    """The model also has tied weights, and a frozen layer that is sharded over the replicas."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(4)))
    model[2].weight, mask = model[1].weight, torch.rand(64, 64) < 0.5
    fully_shard(model[3].requires_grad_(False), mesh=init_device_mesh("cpu", (2,)))
    trained, how = [*model[:3].parameters()], {**SHORT, "damping": 0, "delay": 1}
    optimizer = scape.SparseAdamW(trained, model=model, rank_local="3", **how)
    checkpoints = scape.Checkpoints(root, {"model": model, "optimizer": optimizer})
    for _ in range(checkpoints.load(), 5):
        model[:3](torch.randn(8, 64) + dist.get_rank()).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        model[0].weight.detach().mul_(mask)
    if not resumes:
        checkpoints.save(5)
    checkpoints.wait()
    optimizer.deliver()
    assert not model[0].weight[~mask].any()
    weights = model.state_dict().items()
    return {key: t.full_tensor() if hasattr(t, "to_local") else t for key, t in weights}


@pytest.mark.gloo_only("the files do not depend on the device")
def test_it_keeps_pruned_tied_and_frozen_weights(ranks, tmp_path):
    expected = ranks(2, prune, tmp_path, False)[0]
    assert are_equal(ranks(2, prune, tmp_path, True)[0], expected)
    assert exported(tmp_path).keys() == expected.keys() - {"2.weight"}
    model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(4)))
    model[2].weight = model[1].weight
    load_model(model, tmp_path / "model.safetensors")
    assert are_equal(model.state_dict(), expected)


def save_stages_with_experts(root, same_names):
    """Ranks 0 and 2 have the first stage. Each rank has a buffer of its own."""

    def make():
        rank, stage = dist.get_rank(), dist.get_rank() % 2
        torch.manual_seed(stage)
        name = "layer" if same_names else f"layer{stage}"
        model = nn.ModuleDict({name: nn.Linear(64, 128), f"expert{stage}": nn.Linear(64, 64)})
        model.register_buffer(f"own{stage}", torch.zeros(5000))
        model.to(machine.device())
        layer, expert = (each.parameters() for each in model.values())
        how = {**SHORT, "process_group": replicas, "model": model, "rank_local": f"own{stage}"}
        experts = scape.SparseAdamS(expert, **how)
        optimizer = scape.SparseAdamW(layer, **how, pipeline_group=pipeline, also_steps=experts)
        state = {"experts": experts, "model": model, "optimizer": optimizer}
        return model, optimizer, scape.Checkpoints(root / "ab"[rank // 2], state)

    def train(model, optimizer, steps):
        for step in steps:
            data = torch.Generator().manual_seed(10 * step + dist.get_rank())
            x = torch.randn(8, 64, generator=data).to(machine.device())
            sum(each(x).square().mean() for each in model.values()).backward()
            optimizer.step()
            optimizer.zero_grad()
            next(model.buffers()).add_(dist.get_rank())

    replicas = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])[0]
    pipeline = dist.new_subgroups_by_enumeration([[0, 1], [2, 3]])[0]
    model, optimizer, checkpoints = make()
    train(model, optimizer, range(5))
    checkpoints.save(5)
    checkpoints.wait()
    optimizer.deliver()
    resumed, optimizer, checkpoints = make()
    assert checkpoints.load() == 5
    optimizer.deliver()
    checkpoints.wait()
    assert are_equal(resumed.state_dict(), model.state_dict())
    return model.state_dict()


@pytest.mark.gloo_only("the files do not depend on the device")
def test_it_joins_pipeline_stages(ranks, tmp_path):
    first, second, *_ = ranks(4, save_stages_with_experts, tmp_path, False)
    assert are_equal(exported(tmp_path / "b"), {**first, **second})


@pytest.mark.slow
@pytest.mark.gloo_only("the files do not depend on the device")
def test_it_refuses_different_tensors_of_one_name(ranks, tmp_path, capfd):
    ranks(4, save_stages_with_experts, tmp_path, True)
    assert exported(tmp_path / "b") is None
    assert "different plain tensors named 'layer." in capfd.readouterr().err
