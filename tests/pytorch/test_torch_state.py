# SPDX-License-Identifier: Apache-2.0
"""The state as torch expects it: get_state_dict, and torch.optim.AdamW's in both directions."""

import copy
import io

import machine
import pytest
import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from forking import on_ranks
from reference import CLOSE, DENSE, SPARSE, gap, loss, mlp, no_warning, ours, theirs, train
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict


class Mixed(nn.Sequential):
    """A bfloat16 layer, a float32 one and a frozen bias."""

    def __init__(self):
        super().__init__(*mlp())
        self[0].bfloat16().bias.requires_grad_(False)

    def forward(self, x):
        return self[2](self[1](self[0](x)).float())


def through_get_state_dict(folder, flatten, save, **options):
    def both():
        state = get_state_dict(model, optimizer, options=how)
        return {"model": state[0], "optimizer": state[1]}

    how = StateDictOptions(flatten_optimizer_state_dict=flatten)
    model = Mixed()
    optimizer = ours(model, SPARSE, **options)
    if save:
        train(model, optimizer, 8)
        group = dist.new_group(backend="gloo") if machine.on_gpu() else None  # as torch asks
        dcp.async_save(both(), checkpoint_id=folder, process_group=group).result()
    else:
        state = both()
        planner = scape.LoadPlanner() if dist.get_world_size() != 2 else None
        dcp.load(state, checkpoint_id=folder, planner=planner)
        set_state_dict(
            model,
            optimizer,
            model_state_dict=state["model"],
            optim_state_dict=state["optimizer"],
            options=how,
        )
    train(model, optimizer, range(8, 12))
    assert optimizer.report()["step"] == 11
    return [p.tolist() for p in model.parameters()], loss(model, 99, 0).item()


NESTED = pytest.mark.skipif(
    torch.__version__ < "2.16", reason="needs torch to flatten nested states"
)


@pytest.mark.parametrize("flatten", [False, pytest.param(True, marks=NESTED)])
def test_get_and_set_state_dict_resume_bitwise_and_reshard(ranks, tmp_path, flatten):
    def other_options():
        return through_get_state_dict(tmp_path, flatten, False, lr=1.0, betas=(0.9, 0.5))

    saved = ranks(2, through_get_state_dict, tmp_path, flatten, True)
    assert ranks(2, other_options) == saved
    for _, value in ranks(3, through_get_state_dict, tmp_path, flatten, False):
        assert value == pytest.approx(saved[0][1], rel=0.1)


def through_a_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


OVERLAP = {"overlap_backward": True, "buckets": 4}
NODES = {"ranks_per_node": 2}


@pytest.mark.parametrize(
    "count, options",
    [(3, {}), (4, NODES), (2, OVERLAP), pytest.param(4, OVERLAP | NODES, marks=pytest.mark.slow)],
)
@on_ranks()
def test_a_run_switches_from_adamw_and_back(count, options):
    def make():
        torch.manual_seed(0)
        model = nn.Sequential(*mlp(), nn.Unflatten(1, (2, 4, 4)), nn.Conv2d(2, 2, 3, padding=1))
        return model.append(nn.Flatten()).to(machine.device(), memory_format=torch.channels_last)

    def late_layer(model, step):
        model[2].requires_grad_(step >= 2)
        return loss(model, step)

    model, twin = make(), make()
    train(twin, theirs(twin, betas=(0.8, 0.99)), 15, late_layer)
    first = theirs(model, betas=(0.8, 0.99))
    train(model, first, 5, late_layer)
    second = ours(model, **options)
    with no_warning():
        second.load_state_dict(through_a_file(first.state_dict()))
        train(model, second, range(5, 10))
    third = theirs(model)
    third.load_state_dict(through_a_file(second.adamw_state_dict()))
    del second  # with overlap_backward it would take the gradients
    train(model, third, range(10, 15))
    assert gap(model, twin) < CLOSE


@pytest.mark.parametrize("options", [{}, pytest.param(OVERLAP, marks=pytest.mark.slow)])
@on_ranks(2)
def test_from_optimizer_keeps_moments_and_scheduler(options):
    models, dense = (mlp(), mlp()), {**DENSE, **options}
    for model in models:
        optimizer = theirs(model)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
        for step in range(8):
            if step == 3 and model is models[0]:
                optimizer = scape.SparseAdamW.from_optimizer(optimizer, model=model, **dense)
                optimizer.load_state_dict(optimizer.state_dict())
            train(model, optimizer, [step])
            schedule.step()
    assert gap(*models) < CLOSE
    with pytest.raises(TypeError, match="got SGD"):
        scape.SparseAdamW.from_optimizer(torch.optim.SGD(model.parameters()))

    for kind in scape.SparseAdamW, scape.SparseAdamS:
        model = mlp()
        optimizer = theirs(model, lr=3e-3)
        train(model, optimizer, 30)
        before = loss(model, 99)
        sparse = kind.from_optimizer(optimizer, **SPARSE, **options)
        with pytest.raises(RuntimeError, match="this AdamW was replaced"):
            optimizer.step()
        train(model, sparse, range(30, 60))
        if kind is scape.SparseAdamW:
            optimizer.load_state_dict(sparse.adamw_state_dict())
            del sparse
            train(model, optimizer, [60])
        assert loss(model, 99) < before


@on_ranks(2)
def test_a_wrong_state_is_refused_and_changes_nothing():
    model, twin = Mixed(), Mixed()
    optimizer, undisturbed = ours(model, SPARSE), ours(twin, SPARSE)
    for pair in (model, optimizer), (twin, undisturbed):
        train(*pair, 5)

    other = mlp()
    reordered = theirs(other, [*other.parameters()][::-1], lr=1.0)
    train(other, reordered, 1)
    corrupt, bad_betas = (copy.deepcopy(optimizer.state_dict()) for _ in range(2))
    corrupt["state"][0]["scape"][f"{dist.get_rank()}-notes"][20] ^= dist.get_rank()
    bad_betas["param_groups"][0]["betas"] = (2, 2)
    for state, text in (
        (reordered.state_dict(), "exp_avg of parameter '0.weight' has shape"),
        (ours(other, SPARSE).state_dict(), "1 combinations of dtype and sharding"),
        (corrupt, "rank 1: the state is corrupt"),
        (bad_betas, "betas is"),
    ):
        with pytest.raises(ValueError, match=text):
            optimizer.load_state_dict(state)
    for pair in (model, optimizer), (twin, undisturbed):
        train(*pair, range(5, 8))
    assert gap(model, twin) == 0


@on_ranks(2)
def test_a_checkpoint_with_the_keys_of_0_2_resumes_bitwise(tmp_path):
    def make():
        model = mlp()
        return {"model": model, "optimizer": ours(model, SPARSE)}

    saved = make()
    train(*saved.values(), 6)
    state, rank = saved["optimizer"].state_dict(), str(dist.get_rank())
    groups = [{k: g[k] for k in ("lr", "weight_decay", "params")} for g in state["param_groups"]]
    old = {"state": {"ranks": 2, rank: state["state"][0]["scape"][rank]}, "param_groups": groups}
    dcp.save({"model": saved["model"], "optimizer": old}, checkpoint_id=tmp_path)
    resumed = make()
    dcp.load(resumed, checkpoint_id=tmp_path)
    for run in saved, resumed:
        train(*run.values(), range(6, 10))
    assert gap(saved["model"], resumed["model"]) == 0
