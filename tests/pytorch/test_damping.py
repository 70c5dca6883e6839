# SPDX-License-Identifier: Apache-2.0
"""The option damping. The C++ tests compare its arithmetic with a serial reference."""

import copy
import struct
import warnings

import machine
import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import (
    DENSE,
    equal_on_all_ranks,
    flat,
    loss,
    mlp,
    no_warning,
    one_warning,
    ours,
    step_on,
    train,
)
from runs import WAYS, Run
from saved_jobs import HALVES, LAST, NODES, OVERLAP, Job
from scape._comm import routes
from scape._state.record import Record
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

on_host = pytest.mark.gloo_only("it does not depend on the device")

DAMPED = {"damping": 4, "ramp_steps": None, "wire": "float4"}
RECIPE = {**DAMPED, "delay": 1}


@on_host
@on_ranks(2)
def test_bad_values():
    for value in True, 8.0, None, -1, 33, 4 + dist.get_rank():
        with pytest.raises(ValueError, match="damping is "):
            ours(mlp(), damping=value)


def sharp_share(damping, transposed):
    """How much of the last change lies along the direction that dominates all gradients."""
    torch.manual_seed(0)
    direction, memory = nn.functional.normalize(torch.randn(48), dim=0), torch.zeros(32, 48)
    weight = nn.Parameter(memory.T if transposed else memory)
    optimizer = ours(None, DENSE, [weight], damping=damping, betas=(0.0, 0.5))
    torch.manual_seed(1 + dist.get_rank())
    for _ in range(10):
        before, gradient = memory.clone(), torch.randn(32, 48) + 30 * torch.randn(32, 1) * direction
        weight.grad = gradient.T if transposed else gradient
        optimizer.step()
    return ((memory - before) @ direction).norm() / (memory - before).norm()


@on_host
@on_ranks(2)
def test_a_sharp_direction_is_shrunk():
    assert sharp_share(4, False) == sharp_share(4, True) < 0.1 * sharp_share(0, False)


def same_as_on_the_host(short_bytes, options):
    """The third rank has no basis to send, and by far the most changes: those of the vector."""
    routes.SHORT_BYTES, results, stagings = short_bytes, [], []
    for device, group in (machine.device(), None), ("cpu", dist.new_group(backend="gloo")):
        model = nn.ParameterList(map(torch.zeros, [(16, 256), (64, 16), (768,)])).to(device)
        optimizer = ours(model, {**options, "density": 0.02}, process_group=group)
        torch.manual_seed(dist.get_rank())
        for _ in range(4):
            step_on(sum((p * torch.randn(p.shape).to(device)).sum() for p in model), optimizer)
        optimizer.deliver()
        results.append(flat(model).cpu())
        stagings += filter(len, optimizer._replica.parameter_sets[0].comm.stagings)
    torch.testing.assert_close(*results, rtol=0, atol=0)
    return stagings


@pytest.mark.gpu_only
@pytest.mark.parametrize("nccl", ["any", pytest.param("nvidia", marks=pytest.mark.nvidia)])
@on_ranks(3)
def test_bases_travel_beside_masks_and_changes(nccl):
    same_as_on_the_host(routes.SHORT_BYTES, {**DAMPED, **OVERLAP})
    same_as_on_the_host(0, {**DAMPED, **OVERLAP})
    assert len(same_as_on_the_host(0, RECIPE)) == 2  # for the changes and the bases, both reused


def go_on(job):
    for step in range(3):
        job.step(10 * step + dist.get_rank())
    job.optimizer.deliver()
    assert equal_on_all_ranks(job.model)
    return flat(job.model)


def resume(options):
    """The job has two dtypes, convolutions, a skipped step and a tensor that was frozen."""
    job, resumed = Job(**options).train(), Job(**options)
    resumed.model.load_state_dict(job.model.state_dict())
    resumed.optimizer.load_state_dict(job.own_state())
    assert torch.equal(go_on(job), go_on(resumed))


def test_a_resume_is_bitwise(ranks):
    ranks(2, resume, {**RECIPE, **OVERLAP, **HALVES})


@on_host
@pytest.mark.parametrize("options", [DAMPED, {**RECIPE, **OVERLAP, **LAST}])
def test_so_it_is_with_nodes(ranks, options):
    ranks(4, resume, {**options, **NODES})


@on_host
@on_ranks(2)
def test_frozen_matrices_keep_their_bits():
    job = Job(**DAMPED).train()
    frozen = [job.model[name].requires_grad_(False) for name in ("last", "half_conv")]
    before = flat(frozen)
    go_on(job)
    assert torch.equal(flat(frozen), before)


def first_step_of_bases(optimizer):
    """It is 0 unless a load has found a matrix without a basis."""
    optimizer._replica.settle("reading the state")
    engine = optimizer._replica.parameter_sets[0].engine
    state = engine.core.save(engine.stream())
    offset, _ = Record(state).header["sections"]["damping"]
    return struct.unpack_from("q", state.numpy(), offset)[0]


def save(folder):
    for name, more in ("plain", {}), ("mean", {**RECIPE, "save_mean_residual": True}), ("", RECIPE):
        run = Run(**more)
        run.train(0, 3)
        run.save(folder / name)
    weights = run.train(3, 6)
    run.optimizer.deliver()
    for way in WAYS:
        run = Run(**RECIPE)
        run.load(folder, way)
        assert run.train(3, 6) == weights
        run.optimizer.deliver()
        with one_warning("saved with damping"):
            Run(damping=0).load(folder, way)
    load(folder, WAYS, {})
    load(folder, ["own"], OVERLAP)


def load(folder, ways, options):
    for name, first in ("", 0), ("mean", 0), ("plain", 3):
        for way in ways:
            with no_warning():
                run = Run(**RECIPE, **options)
                run.load(folder / name, way)
                assert first_step_of_bases(run.optimizer) == first
                run.train(3, 6)
                run.optimizer.deliver()
            assert equal_on_all_ranks(run.model)


@on_host
def test_every_checkpoint_keeps_or_starts_the_bases(ranks, tmp_path):
    ranks(2, save, tmp_path)
    ranks(4, load, tmp_path, ["dcp"], NODES)


@on_host
@on_ranks(3)
def test_other_formats_adamw_and_a_failed_state():
    job, other = Job(**RECIPE).train(), Job(**RECIPE, **LAST)
    other.optimizer.load_state_dict(job.whole_state())
    go_on(other)
    other.optimizer.load_state_dict(other.optimizer.adamw_state_dict())
    other.step(dist.get_rank())
    other.optimizer.deliver()
    assert other.optimizer.report()["step"] == 0 and other.optimizer.report()["density"] < 0.25
    other.optimizer.param_groups[0]["density"] = 0.5
    go_on(other)
    other.optimizer.flush()
    assert equal_on_all_ranks(other.model)

    job.optimizer._replica.join()
    dist.barrier()
    job.optimizer._replica.interrupt()
    dist.all_gather_object(states := [None] * 3, job.optimizer.state_dict())
    survivor = Job(**RECIPE)
    with one_warning("ranks [0] of 3 are lost"):
        survivor.optimizer.load_state_dict(states[1:])
    assert first_step_of_bases(survivor.optimizer) == 0
    go_on(survivor)


@on_host
@pytest.mark.parametrize("kind", ["fsdp", "tp"])
@on_ranks(4)
def test_a_shard_is_a_matrix_of_its_own(kind):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicas", "model"))
    model, options = mlp(), {**RECIPE, "process_group": mesh.get_group("replicas")}
    if kind == "fsdp":
        fully_shard(model, mesh=mesh["model"])
    else:
        parallelize_module(model, mesh["model"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    with pytest.raises(ValueError, match="damping is 4, which differs from 0"):
        ours(model, options, damping=4 * mesh.get_local_rank("model"))
    matrices = [model[0].weight, model[2].weight]
    shards = [nn.Parameter(p.to_local().detach().clone()) for p in matrices]
    optimizers = [ours(None, options, params) for params in (matrices, shards)]
    for step in range(5):
        model.zero_grad()
        loss(model, step, mesh.get_local_rank("replicas")).backward()
        for p, shard in zip(matrices, shards):
            shard.grad = p.grad.to_local().clone()
        for optimizer in optimizers:
            optimizer.step()
    for optimizer in optimizers:
        optimizer.deliver()
    assert torch.equal(flat(p.to_local() for p in matrices), flat(shards))
    assert equal_on_all_ranks(model)


@on_host
@on_ranks(1)
def test_an_early_delay_without_damping_warns_once():
    def warned(options, steps=2, state=None):
        optimizer = ours(model := mlp(), options, delay=1)
        if state:
            optimizer.load_state_dict(state)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            train(model, optimizer, steps)
        return [str(each.message) for each in caught], copy.deepcopy(optimizer.state_dict())

    (text,), late = warned({"ramp_steps": 99}, steps=100)
    assert "the delay begins in step 99 without damping" in text
    assert warned({"ramp_steps": 0}, state=late)[0] == []
    assert warned({"ramp_steps": 100})[0] == warned(DAMPED)[0] == []
