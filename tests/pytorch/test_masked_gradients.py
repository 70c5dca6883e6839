# SPDX-License-Identifier: Apache-2.0
"""With damping too, a weight whose gradient is always masked to zero stays as it is."""

import machine
import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import equal_on_all_ranks, expect_bitwise_resume, ours, train
from torch import nn

WIDTH = 32
RECIPE = {"recipe": "recommended", "ramp_steps": 8, "weight_decay": 0, "lr": 3e-3}
on_host = pytest.mark.gloo_only("the C++ tests compare a device's decisions with the host's")


def random_mask(share):
    return torch.rand(WIDTH, WIDTH, generator=torch.Generator().manual_seed(1)) < share


MASKS = {
    "half": random_mask(0.5),
    "nearly all": random_mask(0.95),
    "triangle": torch.ones(WIDTH, WIDTH).triu(1).bool(),
    "diagonal": torch.eye(WIDTH).bool(),
    "one element": torch.arange(WIDTH * WIDTH).view(WIDTH, WIDTH) == 777,
}


def network(activation, masked, dtype=torch.float32):
    """Masks the middle layer's gradient. Between two ReLUs, that also has zeros of its own."""
    torch.manual_seed(0)
    first, middle, last = (nn.Linear(WIDTH, WIDTH) for _ in range(3))
    model = nn.Sequential(first, activation(), middle, activation(), last)
    model.to(machine.device(), dtype)
    middle.weight.register_hook(
        lambda gradient: gradient.masked_fill(masked.to(gradient.device), 0)
    )
    return model


def loss(model, step):
    random = torch.Generator().manual_seed(100 * step + dist.get_rank())
    x = (torch.randn(16, WIDTH, generator=random) + 0.5).to(model[0].weight)
    return (model(x) - x.flip(1).sin()).square().mean()


def stay(name, activation, steps, dtype=torch.float32, options=RECIPE):
    masked = MASKS[name]
    model = network(activation, masked, dtype)
    start = model[2].weight.detach().clone()
    optimizer = ours(model, options)
    train(model, optimizer, steps, loss)
    optimizer.deliver()
    moved = (model[2].weight != start).cpu()
    assert not moved[masked].any() and moved[~masked].float().mean() > 0.5, name
    assert equal_on_all_ranks(model)


@on_host
@on_ranks(2)
def test_every_kind_of_mask_keeps_its_weights():
    for name in MASKS:
        stay(name, nn.Tanh, 80)
    stay("half", nn.ReLU, 80)
    stay("half", nn.Tanh, 80, torch.bfloat16)
    stay("half", nn.Tanh, 80, options={**RECIPE, "ramp_steps": 0, "overlap_backward": False})


def test_masked_weights_stay_in_the_first_steps(ranks):
    ranks(2, stay, "half", nn.Tanh, 6)


@on_host
@on_ranks(2)
def test_a_resume_is_bitwise():
    """The checkpoint falls into the steps in which the ReLUs' zeros are still under suspicion."""
    for masked in MASKS["half"], random_mask(0):
        model, twin = network(nn.ReLU, masked), network(nn.ReLU, masked)
        optimizer = ours(model, RECIPE)
        train(model, optimizer, 3, loss)
        expect_bitwise_resume(model, optimizer, twin, ours(twin, RECIPE), range(3, 40), loss)
