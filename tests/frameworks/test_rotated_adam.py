# SPDX-License-Identifier: Apache-2.0
"""RotatedAdam and ShardedOptimizer of examples/pytorch/paci."""

import copy
import io
import math
import sys
from pathlib import Path

import machine
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from forking import on_ranks
from torch import nn

sys.path.append(str(Path(__file__).parents[2] / "examples" / "pytorch" / "paci"))

from rotated_adam import VARIANTS, RotatedAdam, parameter_groups, refresh_intervals  # noqa: E402
from sharded_optimizer import ShardedOptimizer  # noqa: E402

SHAPES = [(6, 6), (6, 6), (4, 9), (9, 2, 2), (7,), ()]


def randoms(seed, dtype=torch.float32):
    """bfloat16 and float16 hold these values exactly."""
    draw = torch.Generator().manual_seed(seed)
    values = (torch.randint(-128, 128, shape, generator=draw) / 64 for shape in SHAPES)
    return [x.to(machine.device(), dtype) for x in values]


def weights(dtype=torch.float32):
    return [nn.Parameter(x) for x in randoms(1000, dtype)]


def train(optimizer, steps, edit=lambda step, gradients: gradients):
    params = [p for group in optimizer.param_groups for p in group["params"]]
    for step in steps:
        for p, gradient in zip(params, edit(step, randoms(step, params[0].dtype))):
            p.grad = gradient
        optimizer.step()
    return params


def same(a, b):
    return all(map(torch.equal, a, b))


@on_ranks(1)
def test_without_a_rotated_side_it_is_adamw_in_each_group():
    def groups():
        params = weights()
        first = {"params": params[:4], "dimension_limit": 3, "lr": 0.1, "betas": (0.5, 0.9)}
        return [first, {"params": params[4:], "weight_decay": 0.3, "betas": (0.9, 0.999)}]

    ours, theirs = (train(kind(groups()), range(25)) for kind in (RotatedAdam, torch.optim.AdamW))
    torch.testing.assert_close(ours, theirs)


@on_ranks(1)
def test_the_limit_leaves_out_the_longer_side():
    optimizer = RotatedAdam(params := weights(), dimension_limit=8)
    sides = [{"left", "right"} & optimizer.state[p].keys() for p in params[1:5]]
    assert sides == [{"left", "right"}, {"left"}, {"right"}, set()]


@pytest.mark.gloo_only("its tensors are on the CPU")
@on_ranks(1)
def test_embeddings_vectors_and_named_tensors_get_adamw():
    model = nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 4), nn.Linear(4, 9))
    optimizer = RotatedAdam(parameter_groups(model, plain=model[2].parameters()))
    assert len(optimizer.state) == 5
    assert [n for n, p in model.named_parameters() if "left" in optimizer.state[p]] == ["1.weight"]
    for wrong in model[2].weight, [model[2]], ["2.weight"]:
        with pytest.raises(ValueError, match="plain must list parameters"):
            parameter_groups(model, plain=wrong)


@pytest.mark.parametrize("variant", VARIANTS)
@on_ranks(1)
def test_a_batch_steps_each_matrix_as_if_alone(variant):
    options = {"variant": variant, "eps": 1e-3, "refresh_interval": 3}
    together = RotatedAdam(weights(torch.float64), **options)
    alone = RotatedAdam([{"params": [p]} for p in weights(torch.float64)], **options)
    torch.testing.assert_close(train(together, range(12)), train(alone, range(12)))
    assert [len(batch.params) for batch in together._batches[0]] == [2, 1, 1, 1, 1]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@on_ranks(1)
def test_16_bit_weights_are_the_rounded_float32_ones(dtype):
    short, full = (train(RotatedAdam(weights(d)), range(25)) for d in (dtype, torch.float32))
    assert same(short, [p.to(dtype) for p in full]) and not same(short, weights(dtype))


@pytest.mark.parametrize("bad", [None, math.nan, -math.inf, 1e30])
@on_ranks(1)
def test_a_bad_gradient_skips_only_its_matrix(bad):
    def spoil(step, gradients):
        if step == 4:
            gradients[0] = bad and gradients[0].fill_diagonal_(bad)
        return gradients

    def run(*args):
        return train(RotatedAdam(weights(torch.bfloat16), lr=0.1), *args)

    spoiled = run(range(8), spoil)
    assert same(spoiled[:1], run([0, 1, 2, 3, 5, 6, 7])) and same(spoiled[1:], run(range(8))[1:])


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.parametrize("first", [0, math.nan, 1e-30, 1])
@pytest.mark.gloo_only("its tensors are on the CPU")
@on_ranks(1)
def test_a_rank_one_problem_is_solved_after_any_first_gradients(variant, first):
    torch.manual_seed(0)
    p, x, y = nn.Parameter(torch.zeros(5, 9)), torch.randn(9), torch.randn(5)
    optimizer = RotatedAdam([p], lr=0.03, variant=variant, refresh_interval=4)
    for step in range(120):
        p.grad = torch.outer(p.detach() @ x - y, x) * (first if step < 9 else 1)
        optimizer.param_groups[0]["lr"] *= 0.98
        optimizer.step()
    assert (p @ x - y).norm() < 0.05 * y.norm()
    basis = optimizer.state[p]["left"]
    torch.testing.assert_close(basis.T @ basis, torch.eye(5))


@on_ranks(1)
def test_a_state_resumes_bitwise():
    for dtype, variant, stop in (torch.bfloat16, VARIANTS[0], 7), (torch.float32, VARIANTS[2], 0):
        first, file = RotatedAdam(weights(dtype), lr=0.01, variant=variant), io.BytesIO()
        second = RotatedAdam(copy.deepcopy(train(first, range(stop))))
        third = copy.deepcopy(first)
        torch.save(first.state_dict(), file)
        second.load_state_dict(torch.load(io.BytesIO(file.getvalue()), map_location="cpu"))
        a, b, c = (train(each, range(stop, 12)) for each in (first, second, third))
        assert same(a, b) and same(a, c)


@pytest.mark.gpu_only
@on_ranks(1)
def test_only_a_refresh_waits_for_the_device():
    optimizer = RotatedAdam(weights(torch.bfloat16))
    params = train(optimizer, range(1))
    before = copy.deepcopy(params)
    params[0].grad.fill_(math.nan)
    torch.cuda.set_sync_debug_mode("error")
    for _ in range(8):
        optimizer.step()
    torch.cuda.set_sync_debug_mode("default")
    assert same(params[:1], before) and not same(params, before)


@on_ranks(1)
def test_a_tensor_that_is_unfrozen_starts_afresh():
    optimizer = RotatedAdam([weights()[0].requires_grad_(False), weights()[1]])
    late, _ = train(optimizer, range(3), lambda _, gradients: [None, gradients[1]])
    late.requires_grad_()
    assert same(train(optimizer, range(12)), train(RotatedAdam(weights()[:1]), range(12)))


@on_ranks(1)
def test_bad_options_and_states_are_refused_before_anything_changes():
    bad = {"lr": -1, "eps": 0, "betas": (1, 0), "variant": "3rd", "refresh_interval": 0.5}
    for name, value in {**bad, "maximize": True}.items():
        with pytest.raises(ValueError, match=name):
            RotatedAdam([{"params": weights(), name: value}])
    optimizer = RotatedAdam(weights())
    train(optimizer, range(2))
    with pytest.raises(TypeError, match="real"):
        optimizer.add_param_group({"params": weights(torch.complex64)})
    for other in torch.optim.AdamW(weights()), RotatedAdam(weights()[::-1], lr=1):
        with pytest.raises(ValueError, match="state"):
            optimizer.load_state_dict(other.state_dict())
    optimizer.param_groups[0]["variant"] = VARIANTS[1]
    with pytest.raises(ValueError, match="cannot change"):
        optimizer.step()
    optimizer.param_groups[0]["variant"] = VARIANTS[0]
    assert same(train(optimizer, range(2, 4)), train(RotatedAdam(weights()), range(4)))


def test_stages_share_the_refreshes_by_delay():
    assert refresh_intervals([3, 2, 1, 0]) == [5, 8, 15, 0]
    assert refresh_intervals([0, 0], 7) == [7, 7]


def sharded_over_all(module, kind=RotatedAdam, **options):
    groups = parameter_groups(module)
    return ShardedOptimizer(module, groups, lambda g: kind([g], **options), dist.group.WORLD, 1.0)


def shard(_, tensors):
    """Rank r has r + 1 times the gradient, so the mean of three is twice that."""
    rank, options = dist.get_rank(), {"eps": 1e-2, "variant": "2nd-unilateral", "lr": 0.01}
    module, alone = nn.ParameterList(weights()[:tensors]), weights()[:tensors]
    sharded = sharded_over_all(module, **options)
    reference = RotatedAdam(alone, **options)
    for step in range(12):
        for p, q, gradient in zip(module, alone, randoms(step)):
            p.grad, q.grad = (rank + 1) * gradient, (math.nan if step == 3 else 2) * gradient
        if step == 3 and rank == 1:
            module[0].grad[0, 0] = math.inf
        nn.utils.clip_grad_norm_(alone, 1.0)
        sharded.step()
        reference.step()
    torch.testing.assert_close([*module], alone)
    return [p.detach().cpu() for p in module], [*sharded.state_dict()["state"]]


@pytest.mark.parametrize("tensors", [2, 6])
def test_replicas_share_the_state_and_step_on_the_clipped_mean(launch, tensors):
    results = launch(shard, tensors, count=3)
    assert all(same(params, results[0][0]) for params, _ in results)
    assert sorted(name for _, names in results for name in names) == [*map(str, range(tensors))]


@on_ranks(3)
def test_torchs_adamw_skips_and_resumes(tmp_path):
    """Rank 2 owns nothing. Step 3 has an Inf, and the run is reloaded after it."""
    rank, options = dist.get_rank(), {"eps": 1e-2, "lr": 0.01, "amsgrad": True}
    module, alone = nn.ParameterList(weights()[:2]), weights()[:2]
    sharded = sharded_over_all(module, torch.optim.AdamW, **options)
    reference = torch.optim.AdamW(alone, **options)
    for step in range(8):
        for p, q, gradient in zip(module, alone, randoms(step)):
            p.grad, q.grad = (rank + 1) * gradient, 2 * gradient
        if step == 3 and rank == 1:
            module[0].grad[0, 0] = math.inf
        sharded.step()
        if step == 3:
            dcp.save({"optimizer": sharded}, checkpoint_id=tmp_path / "state")
            sharded = sharded_over_all(module, torch.optim.AdamW, amsgrad=True)
            dcp.load({"optimizer": sharded}, checkpoint_id=tmp_path / "state")
        else:
            nn.utils.clip_grad_norm_(alone, 1.0)
            reference.step()
    torch.testing.assert_close([*module], alone)


def save_and_misuse(folder):
    module = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6)).to(machine.device())
    first, second = sharded_over_all(module, lr=0.25), sharded_over_all(module)
    module(torch.randn(8, 4, device=machine.device()) + dist.get_rank()).sum().backward()
    first.step()
    dcp.save({"optimizer": first}, checkpoint_id=folder / "state")
    dcp.load({"optimizer": second}, checkpoint_id=folder / "state")
    assert [group["lr"] for group in second.param_groups] == [0.25, 0.25]

    def layers(width=4):
        return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, width)).to(machine.device())

    dcp.save({"optimizer": sharded_over_all(layers())}, checkpoint_id=folder / "rotated")
    with pytest.raises(ValueError, match="cannot change"):
        plain = sharded_over_all(layers(), dimension_limit=0)
        dcp.load({"optimizer": plain}, checkpoint_id=folder / "rotated")
    with pytest.raises(TypeError, match="no state that a checkpoint could load into"):
        sharded_over_all(module, torch.optim.NAdam)
    with pytest.raises(ValueError, match="that one group"):
        sharded_over_all(module, lambda _: RotatedAdam(module.parameters()))
    with pytest.raises(ValueError, match="different parameters"):
        sharded_over_all(layers(4 + dist.get_rank()))
    return [buffer.cpu() for buffer in module.buffers()]


def test_replicas_keep_options_and_buffers_and_refuse_misuse(launch):
    assert same(*launch(save_and_misuse))


@on_ranks(2)
def test_a_frozen_tensor_stops_on_its_owner_too():
    module = nn.ParameterList(weights())
    optimizer = sharded_over_all(module)
    sum(p.sum() for p in module).backward()
    optimizer.step()
    optimizer.zero_grad(set_to_none=False)
    frozen = module[0].requires_grad_(False).clone()
    optimizer.step()
    assert torch.equal(module[0], frozen)
