# SPDX-License-Identifier: Apache-2.0
"""flush(), and the shape of the sparsity warm-up."""

import machine
import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import (
    CLOSE,
    SPARSE,
    equal_on_all_ranks,
    flat,
    gap,
    loss,
    mlp,
    no_warning,
    ours,
    theirs,
    train,
)
from torch import nn

MODES = [{}, {"overlap_backward": True}, {"ranks_per_node": 2}]


def late(model, step):
    """The same gradient in every step, whatever the weights."""
    return sum((p * (dist.get_rank() + 1)).sum() for p in model.parameters())


@on_ranks(4)
def test_flush_catches_up_with_dense_training_and_then_changes_nothing():
    adam = {"betas": (0.0, 0.0), "weight_decay": 0.0}  # a step is then lr times the gradient's sign
    dense = mlp()
    train(dense, theirs(dense, **adam), 3, late)
    for mode in MODES:
        model = mlp()
        optimizer = ours(model, {**SPARSE, "ramp_steps": 0}, wire="float32", **adam, **mode)
        train(model, optimizer, 3, late)
        assert gap(model, dense) > 1e-2
        if not optimizer.overlap_backward:
            loss(model, 0).backward()  # must not count
        with no_warning():
            optimizer.flush(lr_scale=1)
        assert optimizer.report()["density"] == 1 and equal_on_all_ranks(model)
        assert all(p.grad is None for p in model.parameters())
        assert gap(model, dense) < CLOSE
        before = flat(model)
        optimizer.flush()
        assert torch.equal(flat(model), before)
        train(model, optimizer, 1)
        assert optimizer.report()["density"] < 0.15 and equal_on_all_ranks(model)


@on_ranks(2)
def test_flush_takes_a_quarter_of_the_step_by_default():
    changes = []
    for arguments in ({}, {"lr_scale": 1}):
        model = mlp()
        optimizer = ours(model, SPARSE, wire="float32")
        train(model, optimizer, 8)
        before = flat(model)
        with pytest.raises(ValueError, match="lr_scale is -1"):
            optimizer.flush(-1)
        optimizer.flush(**arguments)
        changes.append(flat(model) - before)
    assert gap(changes[0], changes[1] / 4) < CLOSE < changes[0].abs().max()


@on_ranks(2)
def test_flush_delivers_the_quantization_error_of_weights_after_the_schedule():
    def unsent():
        return optimizer._replica.parameter_sets[0].engine.weight_residual.norm()

    model = mlp()
    optimizer = ours(model, SPARSE, overlap_backward=True)
    train(model, optimizer, 8)
    optimizer.param_groups[0]["lr"] = 0
    before = unsent()
    optimizer.flush()
    assert 0 < unsent() < 0.3 * before and equal_on_all_ranks(model)
    loss(model, 0).backward()
    with pytest.raises(RuntimeError, match=r"flush\(\) is not possible between"):
        optimizer.flush()
    optimizer.step()


@on_ranks(2)
def test_the_warm_up_follows_ramp_power():
    model = torch.nn.ParameterList([mlp()[0].weight])
    optimizer = ours(model, {"density": 1 / 256, "ramp_steps": 16, "ramp_power": 0.5})
    densities = []
    for _ in range(17):
        train(model, optimizer, 1, late)
        densities.append(optimizer.report()["density"])
    assert [densities[root**2] for root in range(5)] == [4.0**-root for root in range(5)]
    for power in (0, float("nan"), "1"):
        with pytest.raises(ValueError, match="ramp_power"):
            ours(model, SPARSE, ramp_power=power)


def wide():
    """Its dense messages in float32 exceed the top-k's scratch memory."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(32, 320), nn.Tanh(), nn.Linear(320, 32)).to(machine.device())


@on_ranks(2)
def test_a_flush_a_denser_state_and_a_higher_density_give_the_same_bits_in_less_memory():
    """Without a long warm-up, a damped optimizer has no memory for dense messages."""
    pieces = {"overlap_backward": True, "buckets": 3}
    delayed = {"delay": 1, "delay_start": 0}
    modes = [{**pieces, **delayed}, {}, delayed, pieces]
    for mode in modes[:1] if machine.device().type == "cuda" else modes:
        options = {**SPARSE, **mode, "damping": 2, "wire": "float32", "max_grad_norm": 0.1}
        ends = []
        # With this power, only the first step of the long warm-up would be dense.
        for ramp in {"ramp_steps": 100, "ramp_power": 1e-30}, {"ramp_steps": 0}:
            model = wide()
            denser = ours(model, {**options, **delayed, "ramp_steps": 100})
            train(model, denser, 2)  # With that delay, its first bases have their full strength.
            model = wide()
            optimizer = ours(model, {**options, **ramp})
            optimizer.load_state_dict(denser.state_dict())
            train(model, optimizer, 2)
            optimizer.flush()
            size = sum(optimizer.memory().values())
            for group in optimizer.param_groups:
                group["density"] = 0.5
            train(model, optimizer, 2)
            optimizer.deliver()
            assert optimizer.report()["density"] > 0.49
            ends.append((flat(model), size))
        assert torch.equal(ends[0][0], ends[1][0]) and ends[1][1] < ends[0][1]
