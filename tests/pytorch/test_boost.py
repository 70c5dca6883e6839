# SPDX-License-Identifier: Apache-2.0
"""Damped training at low learning rates. The C++ tests have the serial reference."""

from functools import partial

import machine
import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import equal_on_all_ranks, expect_bitwise_resume, flat, ours, theirs, train
from torch import nn

RECOMMENDED = {"damping": 8, "delay": 1}
OVERLAP = {"overlap_backward": True, "buckets": 3}
on_host = pytest.mark.gloo_only("it does not depend on the device")


def layers(count):
    torch.manual_seed(0)
    return nn.ModuleList(nn.Linear(64, 32, bias=False) for _ in range(count))


def errors(model, step):
    """Each layer learns the same linear map, from inputs whose mean is a sharp direction."""
    target = torch.randn(64, 32, generator=torch.Generator().manual_seed(0)) / 50
    random = torch.Generator().manual_seed(1 + 100 * step + dist.get_rank())
    x = torch.randn(32, 64, generator=random) + 2
    return torch.stack([(layer(x) - x @ target).square().mean() for layer in model])


def loss(model, step):
    return errors(model, step).sum()


def fractions_left(make_optimizer, rates):
    """Each layer has its own group and rate. The warm-up begins with a rate of 0."""
    model = layers(len(rates))
    first = errors(model, 0)
    groups = [{"params": layer.parameters(), "lr": lr} for layer, lr in zip(model, rates)]
    optimizer = make_optimizer(model, params=groups)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda t: min(t / 20, 1 - t / 300))
    for step in range(1, 301):
        train(model, optimizer, [step], loss)
        schedule.step()
    if hasattr(optimizer, "deliver"):
        optimizer.deliver()
    assert equal_on_all_ranks(model)
    return (errors(model, 0) / first).detach()


@on_host
@on_ranks(2)
def test_every_group_keeps_up_with_adamw_at_a_third_of_its_rate():
    """The sharp direction moves at half of AdamW's pace at most, and the run has no warm-up."""
    rates = [1e-2, 1e-3, 2e-4]
    dense = fractions_left(theirs, [rate / 3 for rate in rates])
    for options in RECOMMENDED, {**RECOMMENDED, **OVERLAP}:
        sparse = fractions_left(partial(ours, options=options), rates)
        assert (sparse < dense + 0.02).all(), (options, sparse, dense)


@on_host
@on_ranks(2)
def test_a_resume_within_a_window_is_bitwise():
    model, options = layers(2), {**RECOMMENDED, **OVERLAP, "lr": 1e-3}
    optimizer = ours(model, options)
    train(model, optimizer, 40, loss)
    twin = layers(2)
    expect_bitwise_resume(model, optimizer, twin, ours(twin, options), range(40, 70), loss)


@pytest.mark.gpu_only
@on_ranks(1)
def test_a_device_boosts_as_the_host_does():
    results = []
    for device, group in (machine.device(), None), ("cpu", dist.new_group(backend="gloo")):
        torch.manual_seed(0)
        model = nn.ParameterList([torch.randn(8, 16)]).to(device)
        optimizer = ours(model, RECOMMENDED, lr=0.05, process_group=group)
        for _ in range(34):  # The drift first counts in the 33rd update.
            model[0].grad = (torch.randn(8, 16) + 3).to(device)
            optimizer.step()
        optimizer.deliver()
        results.append(flat(model).cpu())
    torch.testing.assert_close(*results, rtol=0, atol=0)
