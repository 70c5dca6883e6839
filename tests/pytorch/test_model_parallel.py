# SPDX-License-Identifier: Apache-2.0
"""Tensor, sequence and pipeline parallelism and FSDP2 within each of two replicas."""

import machine
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from forking import on_ranks
from reference import (
    CLOSE,
    SPARSE,
    batch,
    equal_on_all_ranks,
    gap,
    loss,
    mlp,
    no_warning,
    one_warning,
    ours,
    theirs,
    train,
)
from torch import nn
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_optimizer_state_dict,
    set_optimizer_state_dict,
)
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor import Replicate, Shard, parallel

CLIP = 0.05


def network():
    torch.manual_seed(0)
    layers = nn.Linear(32, 32), nn.LayerNorm(32), nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 32)
    return nn.Sequential(*layers).to(machine.device())


def split(mesh):
    """Plain tensors, replicated ones with partial gradients, and both kinds of shards."""
    model = network()
    sequence = parallel.PrepareModuleOutput(
        output_layouts=Replicate(), desired_output_layouts=Shard(0)
    )
    plan = {
        "0": sequence,
        "1": parallel.SequenceParallel(sequence_dim=0),
        "2": parallel.ColwiseParallel(input_layouts=Shard(0)),
        "4": parallel.RowwiseParallel(),
    }
    return parallel.parallelize_module(model, mesh, plan)


def reference(steps, data_ranks):
    """AdamW on the whole model and the global batch."""
    model = network()
    optimizer = theirs(model)
    for step in range(steps):
        (sum(loss(model, step, rank) for rank in range(data_ranks)) / data_ranks).backward()
        norm = nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        optimizer.step()
        optimizer.zero_grad()
    assert norm > CLIP
    return model, pytest.approx(norm.item(), rel=1e-5)


def tensor_parallel(folder, fsdp):
    mesh = init_device_mesh(
        machine.device().type, (2, fsdp, 2), mesh_dim_names=("replicas", "fsdp", "tensor")
    )

    def make(**options):
        model = split(mesh["tensor"])
        if fsdp > 1:
            fully_shard(model, mesh=mesh["fsdp"])
        group = mesh["replicas"].get_group()
        return model, ours(model, process_group=group, max_grad_norm=CLIP, **options)

    def own_loss(model, step):
        value = loss(model, step, dist.get_rank() // 2)
        return value * torch.nan if (step, dist.get_rank()) == (7, 3) else value

    model, optimizer = make()
    with no_warning():
        train(model, optimizer, 5, own_loss)
    expected, norm = reference(5, 2 * fsdp)
    assert gap(model, expected) < CLOSE
    assert optimizer.report()["gradient_norm"] == norm
    exported = optimizer.adamw_state_dict()
    theirs(model).load_state_dict(exported)
    optimizer.load_state_dict(exported)
    train(model, optimizer, [5], own_loss)
    assert gap(model, reference(6, 2 * fsdp)[0]) < CLOSE

    (model, optimizer), (twin, resumed) = (
        make(**SPARSE, wire="float4"),
        make(**SPARSE, wire="float4"),
    )
    how = StateDictOptions(flatten_optimizer_state_dict=True)
    with no_warning():
        train(model, optimizer, 9, own_loss)
    assert optimizer.report()["skipped_steps"] == 1
    state = get_optimizer_state_dict(model, optimizer, options=how)
    dcp.save({"model": model, **state}, checkpoint_id=folder)
    state = {"model": twin, **get_optimizer_state_dict(twin, resumed, options=how)}
    dcp.load(state, checkpoint_id=folder)
    set_optimizer_state_dict(twin, resumed, state, options=how)
    for pair in (model, optimizer), (twin, resumed):
        train(*pair, range(9, 12), own_loss)
    assert gap(model, twin) == 0 and equal_on_all_ranks(model)


@pytest.mark.parametrize("fsdp", [1, pytest.param(2, marks=pytest.mark.slow)])
@pytest.mark.skipif(torch.__version__ < "2.16", reason="needs torch to flatten nested states")
def test_tensor_and_sequence_parallelism_have_one_norm_and_skip(ranks, tmp_path, fsdp):
    ranks(4 * fsdp, tensor_parallel, tmp_path, fsdp)


@on_ranks(4)
def test_pipeline_stages_share_norm_and_skip_and_keep_their_groups(tmp_path):
    mesh = init_device_mesh(machine.device().type, (2, 2), mesh_dim_names=("replicas", "stages"))
    replica, index = mesh.get_coordinate()
    stages, replicas = mesh["stages"].get_group(), mesh["replicas"].get_group()

    def own_layers(model):
        return model[:2] if index == 0 else model[2:]

    def make(**options):
        model = own_layers(network())
        return model, ours(model, process_group=replicas, max_grad_norm=CLIP, **options)

    model, optimizer = make(pipeline_group=stages)
    stage = PipelineStage(model, index, 2, machine.device(), group=stages)
    schedule = ScheduleGPipe(stage, 2, nn.functional.mse_loss)
    reports = []
    with no_warning():
        for step in range(6):
            x = batch(step, replica)
            schedule.step(x) if index == 0 else schedule.step(target=x.roll(1, 1).sin())
            if step == 5 and dist.get_rank() == 3:
                model[0].weight.grad[0, 0] = torch.inf
            optimizer.step()
            optimizer.zero_grad()
            reports.append(optimizer.report())
    expected, norm = reference(5, 2)
    assert reports[5]["skipped"] and reports[4]["gradient_norm"] == norm
    assert gap(model, own_layers(expected)) < CLOSE

    # Both stages save under the same keys, of which the checkpoint keeps one value each.
    own = {"lr": 0.1 + index, "weight_decay": 0.2 + index, "betas": (0.5, 0.5 + index / 4)}
    optimizer.param_groups[0].update(own)
    dcp.save({"optimizer": optimizer}, checkpoint_id=tmp_path)
    _, resumed = make(pipeline_group=stages)
    with no_warning():
        dcp.load({"optimizer": resumed}, checkpoint_id=tmp_path)
    assert own.items() <= resumed.param_groups[0].items()
    with one_warning("pass pipeline_group"):
        _, resumed = make()
    dcp.load({"optimizer": resumed}, checkpoint_id=tmp_path)
    assert own.items() <= resumed.param_groups[0].items()
    with pytest.raises(ValueError, match="share more than this rank"):
        make(pipeline_group=replicas)


@machine.fsdp2_averages
@on_ranks(4)
def test_fsdp2_left_on_swapped_in_or_resharded(tmp_path):
    mesh = init_device_mesh(machine.device().type, (2, 2), mesh_dim_names=("replicas", "fsdp"))
    group = mesh["replicas"].get_group()
    model = fully_shard(mlp(), mesh=mesh)
    with one_warning("shard FSDP2 over the inner mesh dimension"):
        train(model, ours(model, process_group=group), 3)

    model = mlp()
    fully_shard(model, mesh=mesh["fsdp"], ignored_params={model[2].bias})
    with pytest.raises(RuntimeError, match="different '2.bias'.* takes for copies"):
        train(model, ours(model, process_group=group), 3)

    model = mlp()
    optimizer = ours(model, process_group=group)
    fully_shard(model, mesh=mesh["fsdp"])
    optimizer.param_groups[0]["params"] = list(model.parameters())
    twin = mlp()
    with no_warning():
        train(model, optimizer, 3)
    train(twin, theirs(twin), 3)
    assert gap(model, twin) < CLOSE < gap(model, mlp())

    dcp.save({"optimizer": optimizer}, checkpoint_id=tmp_path)
    model = fully_shard(mlp(), mesh=mesh["fsdp"], shard_placement_fn=lambda p: Shard(p.dim() - 1))
    with pytest.raises(ValueError, match="'0.weight' was saved with .* along 0 and has .* along 1"):
        dcp.load({"optimizer": ours(model, process_group=group)}, checkpoint_id=tmp_path)
