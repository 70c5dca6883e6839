# SPDX-License-Identifier: Apache-2.0
"""Parameters that scape does not update, no longer holds, or that share memory."""

import copy
from functools import partial

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import (
    CLOSE,
    DENSE,
    SPARSE,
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
from torch import nn


def with_second_optimizer(model, make, **options):
    matrix, *rest = model.parameters()
    return make(model, params=rest, **options), torch.optim.SGD([matrix], 0.5, momentum=0.9)


@on_ranks(2)
def test_a_second_optimizer_is_averaged_and_clipped_or_named():
    model = mlp()
    with pytest.raises(RuntimeError, match="'0.weight'.*average_gradients"):
        train(model, [*with_second_optimizer(model, ours)], 5)

    for clip, order in (None, 1), (None, -1), (0.05, 1):
        a, b = mlp(), mlp()
        with no_warning():
            both = with_second_optimizer(a, ours, max_grad_norm=clip)
            both[0].average_gradients(both[1])
            train(a, [*both][::order], 10)
        train(b, [*with_second_optimizer(b, theirs)], 10, clip=clip)
        assert gap(a, b) < CLOSE
        assert equal_on_all_ranks(a)

    with one_warning("does not clip the second optimizer's"):
        train(a, [*both][::-1], 3)
    assert equal_on_all_ranks(a)
    with pytest.raises(ValueError, match="averaged already"):
        both[0].average_gradients(both[1])
    with pytest.raises(ValueError, match="both optimizers have '0.bias'"):
        both[0].average_gradients(torch.optim.SGD(a.parameters()))


@on_ranks(2)
def test_both_optimizers_skip_an_overflow_of_one_rank():
    model, scaler = mlp(), scape.GradScaler(machine.device().type, init_scale=64.0)
    both = with_second_optimizer(model, ours, max_grad_norm=0.05)
    both[0].average_gradients(both[1])
    for step in range(4):
        scaler.scale(loss(model, step)).backward()
        if step == 3 and dist.get_rank() == 1:
            model[0].weight.grad[0, 0] = torch.inf
        for optimizer in both:
            scaler.step(optimizer)
        scaler.update()
        model.zero_grad()
    twin = mlp()
    train(twin, [*with_second_optimizer(twin, theirs)], 3, clip=0.05)
    assert gap(model, twin) < CLOSE
    assert scaler.get_scale() == 32


@on_ranks(2)
def test_a_second_optimizer_skips_without_a_scaler_too():
    for clip, order, layer in (None, 1, 0), (None, 1, 2), (None, -1, 0), (0.05, 1, 0):
        model = mlp()
        both = with_second_optimizer(model, ours, max_grad_norm=clip)
        both[0].average_gradients(both[1])
        train(model, [*both][::order], 2)
        before = flat(model[0].weight)
        loss(model, 2).backward()
        model[layer].weight.grad[0, 0] = torch.nan if dist.get_rank() else 0
        for optimizer in both[::order]:
            optimizer.step()
        assert gap(model[0].weight, before) == 0
        model.zero_grad()
        train(model, [*both][::order], [3])
        assert gap(model[0].weight, before) > 0 and equal_on_all_ranks(model)


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs torch 2.9")
@on_ranks(2)
def test_muon_trains_beside_it():
    model = mlp()
    matrices = [p for p in model.parameters() if p.dim() == 2]
    other = torch.optim.Muon(matrices[:1], 0.02)
    optimizer = ours(model, SPARSE, [p for p in model.parameters() if p is not matrices[0]])
    optimizer.average_gradients(other)
    with no_warning():
        train(model, [other, optimizer], 30)
    assert equal_on_all_ranks(model)
    assert loss(model, 99) < 0.7 * loss(mlp(), 99)


@on_ranks(2)
def test_shared_memory_stays_shared():
    def make():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 32), nn.Linear(32, 32))
        model.to(machine.device())
        model[2].weight.data = model[0].weight.data.T
        model[2].bias.data = model[0].weight.data[3]
        model.register_buffer("alias", model[3].bias.data[:4])
        return model

    a, b = make(), make()
    with no_warning():
        train(a, ours(a, weight_decay=0), 10)
    train(b, theirs(b, weight_decay=0), 10)
    assert gap(a, b) < CLOSE
    train(a, ours(a, SPARSE), 10)
    assert torch.equal(a[2].weight, a[0].weight.T) and torch.equal(a[2].bias, a[0].weight[3])
    assert torch.equal(a.alias, a[3].bias[:4])
    assert equal_on_all_ranks(a)


@on_ranks(2)
def test_replaced_parameters_are_followed_or_named():
    models = mlp(), mlp()
    for model, make in zip(models, (ours, theirs)):
        optimizer = make(model)
        params = optimizer.param_groups[0]["params"]
        with no_warning():
            torch.manual_seed(1)
            model.append(nn.Linear(32, 32).to(machine.device()))  # allowed before the first step
            params += model[3].parameters()
            train(model, optimizer, 3)
            params[0] = model[0].weight = nn.Parameter(model[0].weight.detach() / 2)
            train(model, optimizer, range(3, 6))
            model[2].bias.requires_grad_(False)
            del params[3]
            train(model, optimizer, range(6, 9))
    assert gap(*models) < CLOSE

    model = mlp()
    optimizer = ours(model)
    train(model, optimizer, 2)
    model[2].bias = nn.Parameter(torch.zeros(32, device=machine.device()))
    with one_warning("no longer has the '2.bias'"):
        train(model, optimizer, range(2, 6))
    optimizer.param_groups[0]["params"][3] = nn.Parameter(torch.zeros(33, device=machine.device()))
    with pytest.raises(RuntimeError, match="replacement of parameter '2.bias'"):
        optimizer.step()


def now_and_then(model, step):
    """The first layer has a gradient in every third step, and then on one rank only."""
    hidden = model[:2](torch.ones(1, 32, device=machine.device()) * (step % 5 - 2))
    if step % 3 or dist.get_rank() != step % 2:
        hidden = hidden.detach()
    return (model[2](hidden) - dist.get_rank()).square().mean()


@pytest.mark.slow
@on_ranks(2)
def test_steps_without_a_gradient_do_not_count():
    a, b = mlp(), mlp()
    train(a, ours(a, max_grad_norm=0.1), 20, now_and_then)
    train(b, theirs(b), 20, now_and_then, clip=0.1)
    assert gap(a, b) < CLOSE

    def steady(freezes, model, step):
        model[0].requires_grad_(not freezes or step % 4 == 0)
        tensors = model.parameters() if step % 4 == 0 else model[2].parameters()
        return sum(p.sum() for p in tensors) * (1 + dist.get_rank())

    for freezes in False, True:
        a, b = mlp(), mlp()
        train(a, ours(a, SPARSE, ramp_steps=40, lr=1e-3), 321, partial(steady, freezes))
        train(b, theirs(b, lr=1e-3), 321, partial(steady, freezes))
        start = flat(mlp()[0].weight)
        moved = (flat(a[0].weight) - start) / (flat(b[0].weight) - start)
        assert 1 - 26 / 81 < moved.min() <= moved.max() < 1.05  # the staleness bound, of 81 steps


@on_ranks(2)
def test_a_layer_that_is_idle_in_some_steps_takes_no_long_step():
    """Beside the large element the others are quantized to 0, so they arrive in the idle steps."""
    warm_up = {"ramp_steps": 750, "ramp_power": 0.5}
    cases = [(scape.SparseAdamW, {"density": 1}), (scape.SparseAdamW, warm_up)]
    cases += [(scape.SparseAdamW, {"density": 1, "damping": 2, "delay": 1})]
    cases += [(scape.SparseAdamS, {"density": 1})]
    for make, options in machine.size(cases, emulated=cases[:1]):
        expert, shared = (nn.Parameter(torch.zeros(8, 8, device=machine.device())) for _ in "ab")
        optimizer = make([expert, shared], lr=1e-3, **options)
        gradient = torch.full_like(expert, 1e-3).fill_diagonal_(1)
        for step in range(6):
            expert.grad = None if step % 2 else gradient.clone()
            shared.grad = torch.zeros_like(shared)
            optimizer.step()
        optimizer.deliver()
        assert 1e-3 < expert.abs().max() < 6e-3, (make, options)


@pytest.mark.parametrize(
    "count, dtype, options",
    [
        (2, torch.float32, {"wire": "float32"}),
        (3, torch.bfloat16, {}),
        (4, torch.float32, {"ranks_per_node": 2}),
    ],
)
@on_ranks()
def test_what_is_frozen_keeps_its_bits_and_resumes(count, dtype, options):
    model = mlp().to(dtype)
    groups = [{"params": model[0].parameters()}, {"params": model[2].parameters()}]
    optimizer = ours(model, {**SPARSE, **options}, groups)
    train(model, optimizer, 20)
    first = flat(model[0].requires_grad_(False))
    train(model, optimizer, range(20, 30))
    optimizer.param_groups[1]["lr"] = 0
    last = flat(model[2])
    train(model, optimizer, range(30, 35))
    assert gap(model[0], first) == 0 and gap(model[2], last) == 0

    twin = copy.deepcopy(model).requires_grad_()
    groups = [{"params": twin[0].parameters()}, {"params": twin[2].parameters()}]
    resumed = ours(twin, {**SPARSE, **options}, groups)
    resumed.load_state_dict(optimizer.state_dict())
    for pair in (model.requires_grad_(), optimizer), (twin, resumed):
        train(*pair, range(35, 40))
    assert gap(model, twin) == 0 < gap(model[0], first)
    assert equal_on_all_ranks(model)


@on_ranks(2)
def test_weights_changed_on_one_rank_are_named():
    model = mlp()
    optimizer = ours(model, SPARSE)
    train(model, optimizer, 3)
    model[2].weight.data[0, 0] += dist.get_rank()
    with pytest.raises(RuntimeError, match="different '2.weight'.*alike"):
        train(model, optimizer, range(3, 20))


@on_ranks(2)
def test_gradients_that_are_averaged_missing_or_clipped_are_one_warning():
    model = mlp()
    with one_warning("remove DistributedDataParallel"):
        train(nn.parallel.DistributedDataParallel(model), ours(model, SPARSE), 10)
    with one_warning("no parameter has a gradient"):
        ours(mlp(), DENSE).step()
    model = mlp()
    optimizer = ours(model)
    with one_warning("clipped to 0.05", "max_grad_norm"):
        for step in range(3):
            loss(model, step).backward()
            norm = flat(p.grad for p in model.parameters()).norm()
            for p in model.parameters():
                p.grad *= 0.05 / norm
            optimizer.step()


@on_ranks(2)
def test_buffers_that_differ_become_those_of_rank_0():
    def make():
        model = nn.Sequential(*mlp(), nn.BatchNorm1d(32))
        model.register_buffer("constant", torch.ones(100_000))
        model.register_buffer("cache", torch.zeros(1), persistent=False)
        model.register_buffer("flags", torch.zeros(3, dtype=torch.bool))
        return model.to(machine.device())

    def counting(model, step):
        model.cache = torch.zeros(1 + dist.get_rank(), device=machine.device())
        model.flags = torch.arange(3, device=machine.device()) == dist.get_rank()
        return loss(model, step)

    a, b, own = make(), make(), make()
    optimizer = ours(a)
    with no_warning():
        train(a, optimizer, 6, counting)
    train(b, theirs(b), 6)
    assert [name for name, x in a.state_dict().items() if not equal_on_all_ranks(x)] == []
    assert a.flags.tolist() == [True, False, False]
    assert dist.get_rank() != 0 or gap(a[3].buffers(), b[3].buffers()) < 1e-4
    assert optimizer.report()["bytes"] < a.constant.nbytes / 10
    train(own, ours(own, broadcast_buffers=False), 2)
    assert not equal_on_all_ranks(own[3].running_mean)
