# SPDX-License-Identifier: Apache-2.0
"""Scripts that restore weights, reset the state, freeze layers, or change the rate abruptly."""

import copy
import io

import pytest
import scape
import torch
from forking import on_ranks
from reference import (
    equal_on_all_ranks,
    expect_bitwise_resume,
    flat,
    gap,
    loss,
    mlp,
    ours,
    train,
)
from torch import nn

RECIPE = {"damping": 8, "delay": 1, "overlap_backward": True}
UNDAMPED = {"damping": 0, "ramp_steps": 0}
on_host = pytest.mark.gloo_only("these results are the same on every device")


def set_rate(optimizer, rate):
    for group in optimizer.param_groups:
        group["lr"] = rate


@pytest.mark.parametrize("options", [RECIPE, UNDAMPED, {**RECIPE, "wire": "ternary"}], ids=str)
@on_ranks(2)
def test_restored_weights_get_no_leftovers_of_a_higher_rate(options):
    model, other = mlp(), mlp()
    optimizer = ours(model, options)
    train(model, optimizer, 8)
    optimizer.deliver()
    resumed = ours(other, options)
    resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    for net, opt in (model, optimizer), (other, resumed):
        net.load_state_dict(mlp().state_dict())
        set_rate(opt, 1e-6)
        train(net, opt, range(8, 11))
        opt.deliver()
    assert 0 < gap(model, mlp()) < 1e-4
    assert torch.equal(flat(model), flat(other))


@pytest.mark.parametrize("options", [RECIPE, UNDAMPED], ids=str)
@on_ranks(2)
def test_a_reset_leaves_nothing(options):
    model = mlp()
    optimizer = ours(model, options, weight_decay=0)
    train(model, optimizer, 5)
    optimizer.deliver()
    model.load_state_dict(mlp().state_dict())
    optimizer.state.clear()
    train(model, optimizer, 1, lambda model, step: 0 * loss(model, step))
    optimizer.flush()
    assert gap(model, mlp()) == 0


@on_ranks(2)
def test_a_frozen_matrix_is_not_boosted_again_and_again():
    model = mlp()
    optimizer = ours(model, RECIPE, density=1, lr=1e-5)
    train(model, optimizer, 4)
    model[0].requires_grad_(False)
    train(model, optimizer, range(4, 12))
    frozen = flat(model[0])
    model[0].requires_grad_(True)
    train(model, optimizer, range(12, 14))
    optimizer.deliver()
    assert 0 < gap(model[0], frozen) < 1e-3 and equal_on_all_ranks(model)


@on_ranks(2)
def test_a_frozen_tensor_keeps_no_leftovers_of_a_higher_rate():
    model = mlp()
    optimizer = ours(model, RECIPE, [{"params": model.parameters(), "damping": 0}])
    train(model, optimizer, 8)
    model[0].requires_grad_(False)
    train(model, optimizer, range(8, 10))
    set_rate(optimizer, 1e-6)
    train(model, optimizer, range(10, 12))
    frozen = flat(model[0])
    model[0].requires_grad_(True)
    train(model, optimizer, range(12, 14))
    optimizer.deliver()
    assert 0 < gap(model[0], frozen) < 1e-4


@on_host
@on_ranks(2)
def test_the_moments_error_names_a_way_out():
    model = mlp()
    optimizer = ours(model, RECIPE)
    train(model, optimizer, 2)
    optimizer.deliver()
    entry = optimizer.state[model[0].weight]
    with pytest.raises(KeyError, match=r"^scape: .*'exp_avg'.*sharded.*adamw_state_dict"):
        entry["exp_avg"]
    assert "exp_avg" not in entry and entry.get("exp_avg_sq") is None
    torch.save(entry, file := io.BytesIO())
    assert torch.load(io.BytesIO(file.getvalue()), weights_only=True) == entry
    with pytest.raises(RuntimeError, match="'exp_avg' cannot be set.*adamw_state_dict"):
        entry["exp_avg"] = 0
    optimizer.state[model[0].weight] = {"exp_avg_sq": torch.zeros_like(model[0].weight)}
    with pytest.raises(RuntimeError, match="'exp_avg_sq' cannot be set"):
        optimizer.step()
    optimizer.state[model[0].weight] = entry

    state = optimizer.adamw_state_dict()  # This is the way out that the error names.
    state["state"][0]["exp_avg"][:8] = 0
    optimizer.load_state_dict(state)
    first = optimizer.adamw_state_dict()["state"][0]["exp_avg"]
    assert not first[:8].any() and first[8:].any()


@on_host
@on_ranks(2)
def test_a_frozen_parameter_may_have_the_name_of_a_trained_one():
    def new():
        locked, tower = mlp().requires_grad_(False), mlp()
        groups = [{"params": each.named_parameters()} for each in (locked, tower)]
        return nn.Sequential(locked, tower), scape.SparseAdamW(groups, 1e-2, **RECIPE)

    (model, optimizer), (other, resumed) = new(), new()
    train(model, optimizer, 3)
    expect_bitwise_resume(model, optimizer, other, resumed, range(3, 6))
