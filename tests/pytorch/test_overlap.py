# SPDX-License-Identifier: Apache-2.0
"""overlap_backward and the bfloat16 residual give the right values. Cases share their processes."""

import copy
import time
from contextlib import nullcontext
from functools import partial

import forking
import machine
import pytest
import scape
import small_model
import torch
import torch.distributed as dist
from collective_log import logged
from forking import on_ranks
from reference import (
    DENSE,
    SPARSE,
    are_freed,
    average,
    equal_on_all_ranks,
    expect_bitwise_resume,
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
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.checkpoint import checkpoint

OVERLAP = {"overlap_backward": True, "buckets": 4}
CLIP = 0.05


def accumulate(model, no_sync, step, loss=small_model.loss, scale=lambda x: x):
    for i in range(3):
        with no_sync() if i < 2 else nullcontext():
            scale(loss(model, 3 * step + i) / 3).backward()


def is_ddp_with_accumulation(**options):
    """The model has tied weights, an unused and a frozen parameter."""
    torch.manual_seed(0)
    model = small_model.Model()
    twin = copy.deepcopy(model)
    ddp = nn.parallel.DistributedDataParallel(twin, find_unused_parameters=True)
    sparse = ours(model, params=model.groups(), lr=2e-3, max_grad_norm=CLIP, **OVERLAP, **options)
    dense = theirs(twin, twin.groups(), lr=2e-3)
    for step in range(5):
        accumulate(model, sparse.no_sync, step)
        assert are_freed(model.parameters())
        accumulate(ddp, ddp.no_sync, step)
        norm = nn.utils.clip_grad_norm_(twin.parameters(), CLIP).item()
        for optimizer in sparse, dense:
            optimizer.step()
            optimizer.zero_grad()
        assert norm > CLIP and sparse.report()["gradient_norm"] == pytest.approx(norm, rel=1e-4)
    assert gap(model, twin) < 1e-6


def like_adamw(make=mlp, loss=loss, groups=lambda m: None, between=lambda m, o: None, **options):
    models = make(), make()
    sparse = ours(models[0], params=groups(models[0]), max_grad_norm=CLIP, **OVERLAP, **options)
    for model, optimizer in zip(models, (sparse, theirs(models[1], groups(models[1])))):
        train(model, optimizer, range(3), loss, CLIP)
        between(model, optimizer)
        train(model, optimizer, range(3, 6), loss, CLIP)
    assert gap(*models) < 1e-6, gap(*models)


def checkpointed(reentrant):
    def shared_layers(model, step):
        """The first layer is in two checkpoints, and the last one also outside of them."""
        x = torch.full((4, 32), (step + dist.get_rank()) / 9, device=machine.device())
        x = checkpoint(model, x.requires_grad_(), use_reentrant=reentrant)
        x = checkpoint(model[:2], x, use_reentrant=reentrant)
        return model[2](x).square().mean()

    def layer_by_layer(model, step):
        x = torch.full((4, 32), (step + dist.get_rank()) / 9, device=machine.device())
        for layer in model:
            x = checkpoint(layer, x.requires_grad_(), use_reentrant=reentrant)
        return x.square().mean()

    like_adamw(loss=shared_layers)
    like_adamw(loss=layer_by_layer)


def with_changes():
    def groups(model):
        return [
            {"params": model[2].parameters(), "maximize": True},
            {"params": model[0].parameters()},
        ]

    def replace(model, optimizer):
        model[2].bias = nn.Parameter(model[2].bias.detach().clone())
        optimizer.param_groups[0]["params"][3] = model[2].bias

    like_adamw(groups=groups)
    like_adamw(between=lambda model, _: model[2].weight.requires_grad_(False))
    like_adamw(between=lambda model, optimizer: optimizer.state.pop(model[0].weight))
    like_adamw(between=replace)
    like_adamw(offload_residual=True, overlap_masks=False)
    like_adamw(loss=lambda m, step: loss(m if (step + dist.get_rank()) % 3 else Front(m), step))


class Front(nn.Module):
    """Leaves out the last layer."""

    def __init__(self, model):
        super().__init__()
        self.layer = model[0]

    def forward(self, x):
        return self.layer(x)[:, :32]


def with_others():
    """A second optimizer and a rank-local parameter keep their `grad`."""
    weights = []
    for options in {}, OVERLAP:
        model = mlp()
        second = torch.optim.SGD([model[0].weight], 0.1)
        first = [model[0].bias, *model[2].parameters()]
        optimizer = ours(model, params=first, max_grad_norm=CLIP, rank_local="0.bias", **options)
        optimizer.average_gradients(second)
        train(model, [optimizer, second], 4)
        weights.append(flat(model))
    assert gap(*weights) < 1e-6


def in_any_order(**options):
    """Each rank has its own order, and its own parameter without a gradient."""

    def run(seed, **options):
        kinds = [((40, 33), torch.float32), ((64, 20), torch.bfloat16), ((50,), torch.float32)] * 3
        tensors = [torch.ones(shape, dtype=t, device=machine.device()) for shape, t in kinds]
        parameters = [nn.Parameter(tensor) for tensor in tensors]
        optimizer = ours(None, SPARSE, parameters, max_grad_norm=1.0, buckets=3, **options)
        values = torch.Generator().manual_seed(dist.get_rank())
        orders = torch.Generator().manual_seed(10 * seed + dist.get_rank())
        for step in range(6):
            gradients = [torch.randn(p.shape, generator=values).to(p) for p in parameters]
            order = torch.randperm(len(parameters), generator=orders).tolist()
            order.remove((step + dist.get_rank()) % len(parameters))
            sum((parameters[i] * gradients[i]).sum() for i in order).backward()
            optimizer.step()
            if not optimizer.overlap_backward:
                assert all(torch.equal(parameters[i].grad, gradients[i]) for i in order)
            optimizer.zero_grad()
        assert optimizer.report()["density"] < 0.2 and equal_on_all_ranks(parameters)
        return flat(parameters)

    options["residual_dtype"] = torch.bfloat16
    first, second = (run(seed, overlap_backward=True, **options) for seed in range(2))
    assert torch.equal(first, second) and torch.equal(first, run(0, **options))


def with_a_late_nan(**options):
    """The first layer's gradient is in the bucket that is sent last."""
    for density in DENSE, SPARSE:
        model, twin = mlp(), mlp()
        optimizer = ours(model, density, max_grad_norm=CLIP, **OVERLAP, **options)
        train(model, optimizer, 5)
        before, moments = flat(model), optimizer.adamw_state_dict()["state"]
        with model[0].weight.register_hook(lambda g: g * torch.nan if dist.get_rank() == 1 else g):
            train(model, optimizer, [5])
        assert optimizer.report()["skipped"] and torch.equal(flat(model), before)
        torch.testing.assert_close(optimizer.adamw_state_dict()["state"], moments, rtol=0, atol=0)
        train(model, optimizer, [6, 7])
        assert optimizer.report()["skipped_steps"] == 1 and equal_on_all_ranks(model)
        train(twin, theirs(twin), [0, 1, 2, 3, 4, 6, 7], clip=CLIP)
        assert gap(model, twin) < (1e-6 if density is DENSE else 0.1)


def with_a_loss_scale(**options):
    twin = mlp()
    dense = theirs(twin)
    for step in 0, 1, 3:
        accumulate(twin, nullcontext, step, loss)
        average(twin.parameters())
        nn.utils.clip_grad_norm_(twin.parameters(), CLIP)
        dense.step()
        dense.zero_grad()
    for unscale, supported in (False, True), (True, True), (True, False):
        model = mlp()
        optimizer = ours(model, max_grad_norm=CLIP, **OVERLAP, **options)
        optimizer._step_supports_amp_scaling = supported  # as under the frameworks
        scaler = scape.GradScaler(machine.device().type, init_scale=1024.0)
        for step in range(4):
            factor = torch.inf if (step, dist.get_rank()) == (2, 1) else 1
            with model[0].bias.register_hook(partial(torch.mul, factor)):
                accumulate(model, optimizer.no_sync, step, loss, scaler.scale)
            if unscale:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            assert scaler.get_scale() == (1024 if step < 2 else 512)
        assert gap(model, twin) < 1e-6


def sends_during_the_backward_pass():
    """In a group of its own, although the last parameter is never used."""
    model = nn.Sequential(*mlp(), *mlp())
    model[-1].unused = nn.Parameter(torch.ones(3, device=machine.device()))
    optimizer = ours(model, SPARSE, [*model.parameters()][::-1], **OVERLAP)
    train(model, optimizer, 5)
    last = optimizer.report()

    def expect_an_exchange(_):
        optimizer._replica.settle()
        assert "all_to_all_single" in [call.name for call in calls]

    with logged() as calls:
        with optimizer.no_sync():
            loss(model, 5).backward()
        during = optimizer.report()
        assert all(during[key] == last[key] for key in ("step", "bytes", "density", "skipped"))
        assert "all_to_all_single" not in [call.name for call in calls]
        if not machine.on_gpu():  # where such small buckets share one all-to-all
            model[0].weight.register_hook(expect_an_exchange)
        loss(model, 6).backward()
        expect_an_exchange(None)
        optimizer.step()
        optimizer._replica.settle()
        groups = {call.arguments["group"] for call in calls}
        assert len(groups) == 1 and groups.isdisjoint([None, dist.group.WORLD])
    assert groups.pop()._get_backend(machine.device()).options._timeout == forking.TIMEOUT


def resumes_after_a_change_of_density(**options):
    def make():
        model = mlp()
        return model, ours(model, SPARSE, **OVERLAP, **options)

    (model, optimizer), (twin, resumed) = make(), make()
    train(model, optimizer, 5)
    optimizer.param_groups[0]["density"] = 0.3
    train(model, optimizer, range(5, 8))
    assert optimizer.report()["density"] == pytest.approx(0.32, abs=0.02)  # with the biases
    expect_bitwise_resume(model, optimizer, twin, resumed, range(8, 11))


def with_a_bfloat16_residual():
    models = [mlp() for _ in range(3)]
    options = [OVERLAP, {"residual_dtype": "bfloat16", "buckets": 4}]
    options.append({**options[1], "offload_residual": True})
    optimizers = [ours(model, SPARSE, **more) for model, more in zip(models, options)]
    for model, optimizer in zip(models, optimizers):
        train(model, optimizer, 3)
    assert [o.memory()["residual"] / len(flat(mlp())) for o in optimizers] == [4, 2, 2]
    assert 0 < (flat(models[0]) - flat(models[1])).abs().mean() < 1e-3
    assert torch.equal(flat(models[1]), flat(models[2]))


def audits_freed_gradients():
    model = mlp()
    with one_warning("all ranks have the same gradient"):
        train(model, ours(model, **OVERLAP), 1, partial(loss, rank=0))


@pytest.mark.core
@on_ranks(2)
def test_on_two_ranks():
    with no_warning():
        is_ddp_with_accumulation()
        checkpointed(reentrant=True)
        checkpointed(reentrant=False)
        with_changes()
        with_others()
        in_any_order()
        with_a_late_nan()
        with_a_loss_scale()
        sends_during_the_backward_pass()
        resumes_after_a_change_of_density()
        with_a_bfloat16_residual()
    audits_freed_gradients()


def with_fsdp2():
    mesh = init_device_mesh(machine.device().type, (2, 2), mesh_dim_names=("between", "within"))
    model, twin = mlp(), mlp()
    for module in model[0], model:
        fully_shard(module, mesh=mesh["within"])
    group = mesh["between"].get_group()
    sparse, dense = ours(model, max_grad_norm=CLIP, process_group=group, **OVERLAP), theirs(twin)
    scaler = scape.GradScaler(machine.device().type)
    for step in range(4):
        accumulate(model, sparse.no_sync, step, loss, scaler.scale if step % 2 else lambda x: x)
        assert are_freed(model.parameters()) != step % 2
        (scaler.step(sparse), scaler.update()) if step % 2 else sparse.step()
        accumulate(twin, nullcontext, step, loss)
        average(twin.parameters())
        nn.utils.clip_grad_norm_(twin.parameters(), CLIP)
        dense.step()
        dense.zero_grad()
    assert gap(model, twin) < 1e-6
    if dist.get_rank() in (0, 2):  # a group that only its ranks make leaves torch's count alone
        model = mlp()
        train(model, ours(model, process_group=group, **OVERLAP), 1)
    dist.barrier(dist.new_group())


@on_ranks(4)
def test_with_nodes_and_with_fsdp2():
    is_ddp_with_accumulation(ranks_per_node=2)
    with_fsdp2()


@pytest.mark.slow
@on_ranks(4)
def test_more_with_nodes():
    is_ddp_with_accumulation(ranks_per_node=4)
    in_any_order(ranks_per_node=2)
    with_a_late_nan(ranks_per_node=2)
    with_a_loss_scale(ranks_per_node=2)
    resumes_after_a_change_of_density(ranks_per_node=2)
    tiny = nn.Parameter(torch.ones(5, 7, device=machine.device()))  # the second slice is empty
    optimizer = ours(None, params=[tiny], lr=0.1, ranks_per_node=2, **OVERLAP)
    if dist.get_rank() == 3:
        tiny.sum().backward()
    optimizer.step()
    torch.testing.assert_close(tiny, torch.full_like(tiny, 1 - 0.1 * 0.1 - 0.1))


@pytest.mark.slow
@on_ranks(2)
def test_a_waiting_worker_does_not_block_the_backward_pass():
    """Rank 0's worker waits for rank 1, which lacks a gradient and waits in its backward pass."""
    scape._step.worker.QUEUED_BYTES = scape._step.gradient_queue.BATCH_BYTES = 1
    model = nn.Sequential(*mlp(), *mlp(), *mlp())
    optimizer = ours(model, **{**OVERLAP, "buckets": 16}, ranks_per_node=2)
    train(model, optimizer, 1)
    start = time.monotonic()
    ones = torch.ones(2, 32, device=machine.device())

    def meet(_):
        dist.all_reduce(flag := ones.clone())
        flag.cpu()

    for accumulates in False, True:
        if accumulates:
            with optimizer.no_sync():
                model(ones).sum().backward()
        with model[0].weight.register_hook(meet):
            train(model[:6] if dist.get_rank() else model, optimizer, [1])
    assert time.monotonic() - start < 30 and equal_on_all_ranks(model)
