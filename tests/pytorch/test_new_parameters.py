# SPDX-License-Identifier: Apache-2.0
"""add_param_group() and unfreezing in mid-run: DDP's result, the others' state, and checkpoints."""

import copy
from datetime import timedelta

import machine
import pytest
import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from forking import on_ranks
from reference import (
    CLOSE,
    DENSE,
    equal_on_all_ranks,
    flat,
    gap,
    loss,
    mlp,
    no_warning,
    one_warning,
    ours,
    theirs,
    train,
)
from regrouping import connect
from saved_jobs import NODES, OVERLAP, by_tensor
from scape._optimizer.parameter_change import train_new_parameters
from torch import nn
from torch.distributed import fsdp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh

DAMPED = {"density": 0.1, "damping": 4, "delay": 1, "max_grad_norm": 1.0}
RECOMMENDED = {**DAMPED, **OVERLAP}
on_host = pytest.mark.gloo_only("test_a_checkpoint_from_any_step_resumes_bitwise covers GPUs")


def head_only(model=None):
    model = model or mlp()
    model[0].requires_grad_(False)
    return model


def unfreeze(model, _):
    if hasattr(model[0], "reshard"):  # FSDP2 leaves a frozen root module unsharded.
        model[0].reshard()
    model[0].requires_grad_()


def add_group(model, optimizer):
    optimizer.add_param_group({"params": model[0].requires_grad_().parameters(), "lr": 3e-3})


def append(model, optimizer):
    optimizer.param_groups[0]["params"] += model[0].requires_grad_().parameters()


def finetune(make, change, model=None, at=3, steps=6, **more):
    model = head_only(model)
    optimizer = make(model, params=None if change is unfreeze else model[2].parameters())
    train(model, optimizer, at, **more)
    change(model, optimizer)
    train(model, optimizer, range(at, steps), **more)
    return model, optimizer


@on_host
@pytest.mark.parametrize(
    "count, options", [(3, {}), (3, OVERLAP), (4, NODES), (4, {**OVERLAP, **NODES})]
)
@on_ranks()
def test_dense_training_is_adamws(count, options):
    def make(model, params):
        return ours(model, DENSE, params, max_grad_norm=0.1, **options)

    # Nodes matter for when the engines are rebuilt, and not for how a change is noticed.
    changes = [(unfreeze, 3), (add_group, 0), (add_group, 3), (append, 2), (unfreeze, 0)]
    for change, at in changes[:2] if "ranks_per_node" in options else changes:
        with no_warning():
            model, _ = finetune(make, change, at=at)
        assert gap(model, finetune(theirs, change, at=at, clip=0.1)[0]) < CLOSE, (change, at)


@on_host
@pytest.mark.parametrize(
    "options", [RECOMMENDED, {"density": 0.1, "ramp_steps": 4, "delay": 1, "block_length": 8}]
)
@on_ranks(2)
def test_the_other_parameters_keep_their_state(options):
    model = head_only()
    model[0].bfloat16()  # The new parameters need an engine of their own.
    optimizer = ours(model, options, [*model[2].parameters(), *model[0].parameters()])

    def mixed_loss(model, step):
        x = torch.randn(16, 32, generator=torch.Generator().manual_seed(step + dist.get_rank()))
        return model[2](model[0](x.to(machine.device()).bfloat16()).float()).square().mean()

    train(model, optimizer, 9, mixed_loss)
    optimizer.deliver()
    before, start = by_tensor(optimizer), flat(model[0])
    model[0].requires_grad_()
    train_new_parameters(optimizer._training)
    after = by_tensor(optimizer)
    assert all(torch.equal(after.pop(key), values) for key, values in before.items())
    assert after and not any(values.any() for values in after.values())
    with no_warning():
        train(model, optimizer, range(9, 14), mixed_loss)
        optimizer.deliver()
    assert optimizer.report()["step"] == 13
    assert gap(model[0], start) > 0 and equal_on_all_ranks(model)


def resumes(options, saved_at=(2, 3, 4), steps=6):
    """The backbone is unfrozen before step 3, and the save of that step comes after that."""
    model, saved = head_only(), {}
    optimizer = ours(model, options)
    for step in range(steps):
        model[0].requires_grad_(step >= 3)
        if step in saved_at:
            saved[step] = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        train(model, optimizer, [step])
    optimizer.deliver()
    for first, (weights, state) in saved.items():
        # The optimizer starts with the wrong parameters wherever the checkpoint allows that.
        again = head_only() if first > 3 else mlp()
        optimizer = ours(again, options)
        again.load_state_dict(weights)
        optimizer.load_state_dict(state)
        for step in range(first, steps):
            again[0].requires_grad_(step >= 3)
            train(again, optimizer, [step])
        optimizer.deliver()
        assert gap(again, model) == 0, first


def test_a_checkpoint_from_any_step_resumes_bitwise(ranks):
    ranks(2, resumes, RECOMMENDED, machine.size((2, 3, 4), emulated=(4,)))


@on_host
@pytest.mark.parametrize("options", [DAMPED, {**DAMPED, "delay": 0, **NODES}])
def test_checkpoints_without_the_overlap(ranks, options):
    ranks(4, resumes, options)


def through_dcp(folder):
    model, optimizer = finetune(lambda m, params: ours(m, RECOMMENDED, params), add_group)
    dcp.save(dict(enumerate(get_state_dict(model, optimizer))), checkpoint_id=folder)
    again = mlp()
    resumed = ours(again, RECOMMENDED, again[2].parameters())
    add_group(again, resumed)
    dcp.load(state := dict(enumerate(get_state_dict(again, resumed))), checkpoint_id=folder)
    set_state_dict(again, resumed, model_state_dict=state[0], optim_state_dict=state[1])
    for pair in (model, optimizer), (again, resumed):
        train(*pair, range(6, 9))
        pair[1].deliver()
    assert gap(model, again) == 0


def a_failed_load_changes_nothing(_):
    model, optimizer = finetune(lambda m, params: ours(m, DAMPED, params), unfreeze)
    state = optimizer.state_dict()
    state["param_groups"][0]["lr"] = -1
    models = head_only(), head_only()
    optimizers = [ours(each, DAMPED) for each in models]
    for pair in zip(models, optimizers):
        train(*pair, 2)
    with pytest.raises(ValueError, match="lr is -1"):
        optimizers[0].load_state_dict(state)
    for each, its in zip(models, optimizers):
        train(each, its, 2), its.deliver()
    optimizer.deliver()
    assert gap(*models) == 0


def an_invalid_parameter_changes_nothing(_):
    models = mlp(), mlp()
    optimizers = [ours(each, RECOMMENDED) for each in models]
    for pair in zip(models, optimizers):
        train(*pair, 2)
    optimizers[0].add_param_group({"params": nn.Parameter(torch.zeros(3 + dist.get_rank()))})
    loss(models[0], 2).backward()
    with pytest.raises(ValueError, match=r"rank 1: .*'1.0'.*\(4,\)"):
        optimizers[0].step()
    optimizers[0].param_groups.pop()
    optimizers[0].step()
    train(models[1], optimizers[1], [2])
    optimizers[0].deliver(), optimizers[1].deliver()
    assert gap(*models) == 0


def fresh_weights_and_rank_local_ones(_):
    model = mlp()
    model.own = nn.Identity()
    model.own.first = nn.Parameter(torch.full((3,), 1.0 + dist.get_rank()))
    optimizer = ours(model, {**DAMPED, "delay": 0}, rank_local="own.*")

    def with_all(model, step):
        return loss(model, step) + sum(p.square().sum() for p in model.own.parameters())

    train(model, optimizer, 3, with_all)
    torch.manual_seed(dist.get_rank())
    model.append(nn.Linear(32, 32))
    model.own.second = nn.Parameter(torch.full((3,), 1.0 + dist.get_rank()))
    optimizer.add_param_group({"params": [*model[-1].parameters(), model.own.second]})
    with no_warning():
        train(model, optimizer, 2, with_all)
    assert equal_on_all_ranks(model[-1]) and not equal_on_all_ranks(model.own.second)
    assert [int(s["step"]) for s in optimizer._replica.local.state.values()] == [5, 2]


def matrices_switch_the_default_damping_on(_):
    model = mlp()
    for p in model.parameters():
        p.requires_grad_(p.dim() == 1)
    train(model, optimizer := ours(model, {}), 2)
    model.requires_grad_()
    train(model, optimizer, 2)
    assert optimizer._replica.parameter_sets[0].engine.damping == 8
    assert 0.8 < optimizer.report()["density"] < 1 and gap(model[0].weight, mlp()[0].weight) > 0


def within_a_step(_):
    """Only rank 0 has a backward pass before the change, so the ranks must agree to wait."""
    model = head_only()
    train(model, optimizer := ours(model, RECOMMENDED), 2)
    if dist.get_rank() == 0:
        with optimizer.no_sync():
            loss(model, 2).backward()
    model[0].requires_grad_()
    with one_warning("from the next step on"):
        train(model, optimizer, [3])
    assert gap(model[0], mlp()[0]) == 0
    train(model, optimizer, 3), optimizer.deliver()
    assert gap(model[0], mlp()[0]) > 0 and equal_on_all_ranks(model)


def frozen_again_at_the_save(_):
    """The resumed run never saw the backbone trainable, and has two micro-batches per step."""

    def finish(model, optimizer):
        model[0].requires_grad_()
        for step in range(3):
            with optimizer.no_sync():
                loss(model, 10 + step).backward()
            train(model, optimizer, [step])
        optimizer.deliver()
        return model

    train(model := mlp(), optimizer := ours(model, RECOMMENDED), 2)
    train(head_only(model), optimizer, 2)
    resumed = ours(again := head_only(), RECOMMENDED)
    again.load_state_dict(model.state_dict())
    resumed.load_state_dict(optimizer.state_dict())
    assert gap(finish(model, optimizer), finish(again, resumed)) == 0


def on_one_rank_only(_):
    model, group = head_only(), dist.new_group(timeout=timedelta(seconds=5))
    optimizer = ours(model, {**RECOMMENDED, "delay": 0}, process_group=group)
    train(model, optimizer, 2)
    model[0].requires_grad_(dist.get_rank() == 0)
    with pytest.raises(scape.PeerError, match="unfreezing" if dist.get_rank() == 0 else "gone"):
        train(model, optimizer, 2)


def between_regroups(_):
    model = head_only()
    optimizer = ours(model, RECOMMENDED, process_group=connect([0, 1]))
    train(model, optimizer, 2)
    model[0].requires_grad_()
    for first in 2, 5:
        assert optimizer.regroup(connect([0, 1])) == (first, [])
        train(model, optimizer, range(first, first + 3))
    optimizer.deliver()
    assert gap(model[0], mlp()[0]) > 0 and equal_on_all_ranks(model)


@on_host
@pytest.mark.parametrize(
    "case",
    [
        through_dcp,
        a_failed_load_changes_nothing,
        an_invalid_parameter_changes_nothing,
        fresh_weights_and_rank_local_ones,
        matrices_switch_the_default_damping_on,
        within_a_step,
        frozen_again_at_the_save,
        pytest.param(on_one_rank_only, marks=pytest.mark.slow),
        between_regroups,
    ],
)
def test_scripts(ranks, tmp_path, case):
    ranks(2, case, tmp_path / "state")


@on_host
@machine.fsdp2_averages
@on_ranks(4)
def test_with_fsdp2():
    mesh = init_device_mesh(machine.device().type, (2, 2), mesh_dim_names=("between", "within"))

    def run(options, everything):
        model = mlp()
        fsdp.fully_shard(model if everything else model[0], mesh=mesh["within"])
        group = mesh["between"].get_group()

        def make(model, params):
            return ours(model, options, params, process_group=group)

        def on_node(model, step):
            return loss(model, step, mesh["between"].get_local_rank())

        model, optimizer = finetune(make, unfreeze, model, loss=on_node)
        optimizer.deliver()
        assert equal_on_all_ranks(model) and gap(model[0], mlp()[0]) > 0
        return model

    def of_pair(model, step):
        return loss(model, step, dist.get_rank() // 2)

    expected, _ = finetune(theirs, unfreeze, loss=of_pair, clip=0.1)
    for everything in True, False:  # The head may be plain, so that the backbone brings the mesh.
        assert gap(run({**DENSE, "max_grad_norm": 0.1}, everything), expected) < CLOSE
        run(RECOMMENDED if everything else DAMPED, everything)


def final_losses():
    """A teacher's outputs with noise, at AdamW's usual rate and the recommended settings."""
    torch.manual_seed(1)
    teacher = nn.Sequential(nn.Linear(32, 16), nn.Tanh(), nn.Linear(16, 32))

    def noisy(model, step, size=64):
        random = torch.Generator().manual_seed(2 * step + dist.get_rank())
        x, noise = torch.randn(2, size, 32, generator=random)
        return (model(x) - 3 * teacher(x).detach() - noise / 2).square().mean()

    def make(model, params):
        return ours(model, RECOMMENDED, params, damping=8, lr=3e-3)

    run = {"at": 200, "steps": 400, "loss": noisy}
    model, optimizer = finetune(make, add_group, **run)
    optimizer.deliver()
    dense, _ = finetune(lambda m, params: theirs(m, params, lr=3e-3), add_group, clip=1.0, **run)
    frozen, optimizer = finetune(make, lambda *_: None, **run)
    optimizer.deliver()
    return [noisy(each, 1000, 4096).item() for each in (model, dense, frozen)]


@on_host
@pytest.mark.slow
def test_the_loss_is_ddps(ranks, record_property):
    found, dense, frozen = ranks(2, final_losses)[0]
    record_property("unfrozen halfway", f"{found:.4f}; DDP {dense:.4f}; left frozen {frozen:.4f}")
    assert found < 1.01 * dense < 0.99 * frozen
