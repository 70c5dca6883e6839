# SPDX-License-Identifier: Apache-2.0
"""What damping does and leaves alone in models that are no Llama, and when it is the default."""

import copy
import runpy
import sys
import warnings
from pathlib import Path
from unittest import mock

import machine
import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import DENSE, equal_on_all_ranks, gap, mlp, no_warning, one_warning, ours, train
from scape._model.parameters import trained
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.nn import functional
from torch.nn.utils import parametrizations

FIXTURES = Path(__file__).parents[1] / "fixtures"
UNDAMPED = {"damping": 0, "ramp_steps": 0}
OVERLAP = {"overlap_backward": True, "buckets": 3}
on_host = pytest.mark.gloo_only("it does not depend on the device")


class Experts(nn.Module):
    def __init__(self, *shape, transposed=False):
        super().__init__()
        self.weight, self.is_transposed = nn.Parameter(torch.zeros(shape)), transposed

    def forward(self, x):
        return x @ (self.weight if self.is_transposed else self.weight.mT)


def test_rows_follow_the_memory():
    for tensor, expected in (
        (torch.empty(8, 20), (20, 0)),
        (torch.empty(8, 20).T, (20, 0)),
        (torch.empty(8, 40)[:, ::2], (20, 0)),
        (torch.empty(8, 5, 3), (15, 0)),
        (torch.empty(8, 5, 1, 1), (5, 0)),
        (torch.empty(8, 40, 3, 3).to(memory_format=torch.channels_last), (360, 0)),
        (torch.empty(2, 48, 64), (64, 48)),
        (torch.empty(48, 2, 64), (64, 0)),
        (torch.empty(1, 48, 64).mT, (64, 0)),
        *((torch.empty(shape), (0, 0)) for shape in ((), (64,), (1, 64), (3, 64), (0, 8, 8))),
    ):
        (p,) = trained([{"params": [tensor.requires_grad_()]}], None)
        assert p.matrices() == (*expected, False), tensor.shape


def test_the_model_tells_what_the_shape_cannot():
    reordered = Experts(8, 20, transposed=True)
    reordered.weight.data = reordered.weight.data.T.contiguous().T
    for layer, expected in (
        (Experts(4, 8, 16), (16, 8, False)),
        (Experts(4, 8, 16, transposed=True), (16, 8, True)),
        (reordered, (8, 0, False)),
        (nn.Conv1d(8, 4, 40), (320, 0, False)),
        (parametrizations.weight_norm(nn.Conv1d(8, 4, 16)), (128, 0, False)),
        (nn.ConvTranspose2d(8, 4, 3), (36, 0, True)),
        (nn.Embedding(64, 8, max_norm=1), (0, 0, False)),
        (parametrizations.orthogonal(nn.Linear(8, 16)), (0, 0, False)),
    ):
        (p,) = trained([{"params": [max(layer.parameters(), key=torch.numel)]}], layer)
        assert p.matrices() == expected, layer


def whole(tensor):
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).detach()


def fit(way, model, loss, steps, **options):
    """Trains a copy with damping and the delay, and returns it."""
    model = copy.deepcopy(model)
    if way == "fsdp":
        mesh = init_device_mesh("cpu", (1, 2), mesh_dim_names=("replicas", "model"))
        fsdp.fully_shard(model, mesh=mesh["model"])
        options["process_group"] = mesh.get_group("replicas")
    torch.manual_seed(1 + dist.get_rank())
    with no_warning():
        warnings.filterwarnings("ignore", "scape: all ranks have the same gradient")
        options = {"damping": 8, "delay": 1, **options}
        optimizer = ours(model, OVERLAP if way == "overlap" else {}, **options)
        train(model, optimizer, steps, lambda net, _: loss(net))
        optimizer.deliver()
    assert equal_on_all_ranks(model)
    return model


def unused_weights_only_decay(way):
    model, used = nn.Linear(32, 24, bias=False), torch.zeros(24, 32, dtype=torch.bool)
    used[::2, :20] = True

    def loss(net):
        return (net(functional.pad(torch.randn(16, 20) + 2, (0, 12)))[:, ::2] - 1).square().mean()

    expected = model.weight.detach() * (1 - 1e-2 * 0.1) ** 30
    error = (whole(fit(way, model, loss, 30).weight) - expected).abs()
    assert error[~used].max() < 1e-6 and error[used].mean() > 1e-3


@on_host
@on_ranks(2)
def test_new_tokens_learn():
    """It tests the rule. test_each_kind_of_model has the rows of buckets and of shards."""
    for rows, count in (256, 1), (256, 12), (8, 8):
        torch.manual_seed(0)
        model, goal = nn.Embedding(rows, 128), torch.randn(count, 128)

        def loss(net, goal=goal):
            return functional.mse_loss(net(torch.arange(len(goal))), goal)

        damped, plain = (loss(fit("plain", model, loss, 80, lr=0.04, **o)) for o in ({}, UNDAMPED))
        assert loss(model) - damped > 0.9 * (loss(model) - plain), (rows, count, damped, plain)


def huge_entries_stay_out_of_their_rows(way):
    banned, goal = torch.rand(16, 16) < 0.25, torch.randn(16, 16) + 2 * torch.randn(16)
    goal = goal.masked_fill(banned, -torch.inf).softmax(1)

    def loss(net):
        return functional.cross_entropy(net(torch.eye(16, dtype=net.weight.dtype)).float(), goal)

    for dtype, score in (torch.float32, -1e4), (torch.bfloat16, -1e4), (torch.float32, -1e9):
        model = Experts(16, 16).to(dtype)
        model.weight.data[banned.T] = score
        after = fit(way, model, loss, 40)
        assert loss(after) < loss(model), (dtype, score)
        assert whole(after.weight)[~banned.T].abs().max() < 1, (dtype, score)


def each_expert_has_its_own_sharp_direction(way):
    sharp = functional.normalize(torch.randn(8, 1, 24), dim=2)

    def loss(net):
        x = torch.randn(8, 32, 24) + 30 * torch.randn(8, 32, 1) * sharp
        return (net(x) * torch.randn(8, 32, 16)).sum()

    for model in Experts(8, 16, 24), Experts(8, 24, 16, transposed=True):
        early, late = (fit(way, model, loss, n, damping=1, betas=(0, 0.5), **DENSE) for n in (8, 9))
        change = whole(late.weight) - whole(early.weight)
        change = change if model.is_transposed else change.mT
        assert (sharp @ change).norm() < 0.15 * change.norm()  # without damping, about 0.8


def small_adapters_train(way):
    adapter = nn.Sequential(nn.Linear(32, 2, bias=False), nn.Linear(2, 32, bias=False))
    x = torch.randn(64, 32) + 1

    def loss(net):
        return (net(x) - 1).square().mean()

    for model in adapter, nn.LayerNorm(32):
        assert loss(fit(way, model, loss, 60, lr=0.03, damping=8)) < 0.3 * loss(model)


@on_host
@pytest.mark.parametrize("way", ["plain", "overlap", "fsdp"])
@on_ranks(2)
def test_each_kind_of_model(way):
    for kind in (
        unused_weights_only_decay,
        each_expert_has_its_own_sharp_direction,
        small_adapters_train,
        huge_entries_stay_out_of_their_rows,
    ):
        torch.manual_seed(0)
        kind(way)


@on_host
@on_ranks(2)
def test_the_default_damps_and_warms_up_unless_everything_is_sent():
    def after(make=mlp, **options):
        train(model := make(), ours(model, options), 4)
        return model

    assert gap(after(), after(damping=8, ramp_steps=64)) == 0 < gap(after(), after(damping=8))
    assert gap(after(damping=8), after(damping=8, ramp_steps=0)) == 0
    for options in {"ramp_steps": 0}, {"density": 1}, {"make": lambda: nn.LayerNorm(32)}:
        assert gap(after(**options), after(**options, damping=0)) == 0
    imports = {"transformers.models.gpt2.modeling_gpt2": mock.Mock()}
    with mock.patch.dict(sys.modules, imports), one_warning("gpt2", "model="):
        for model in mlp(), Experts(8, 24):
            ours(None, {}, model.parameters())


@on_host
@pytest.mark.parametrize("options", [{}, OVERLAP])
@on_ranks(2)
def test_a_group_switches_damping_off(options):
    """All gradients share one direction, along which a damped matrix moves at half the pace."""
    torch.manual_seed(0)
    model = nn.ParameterList([*torch.zeros(3, 16, 16)])
    groups = [{"params": [p]} for p in model]
    groups[1]["damping"] = 0
    optimizer = ours(model, options, groups, damping=8, delay=1)

    def loss(net, step):
        gradient = torch.randn(16, 16) + 3 + dist.get_rank()
        return sum((p * gradient).sum() for p in net[: 2 + (step > 3)])

    with no_warning():
        train(model, optimizer, 4, loss)
        optimizer.param_groups[2]["damping"] = 0
        train(model, optimizer, range(4, 20), loss)
    damped, *others = (-float(p.detach().mean()) for p in model)
    assert 0 < 2 * damped < min(others) and equal_on_all_ranks(model)
    optimizer.param_groups[0]["damping"] = 4
    with one_warning("only switch damping off"):
        train(model, optimizer, 1, loss)
    optimizer.deliver()


@on_ranks(2)
def test_a_matrix_decays_only_in_steps_with_a_gradient():
    model = nn.ParameterList(torch.ones(8, 8) for _ in range(2)).to(machine.device())
    optimizer = ours(model, {"damping": 8, "delay": 1})
    train(model, optimizer, 3, lambda net, step: sum(0 * p.sum() for p in net[: 1 + step % 2]))
    optimizer.deliver()
    assert [p.max().item() for p in model] == pytest.approx([0.999**3, 0.999])


@on_host
@on_ranks(2)
def test_a_run_of_0_5_goes_on_where_its_matrices_have_changed():
    run, folder = runpy.run_path(str(FIXTURES / "generate_damped.py")), FIXTURES / "6083d4c/pytorch"
    saved = torch.load(folder / "damped.pt", weights_only=True)
    expected = torch.load(folder / "losses.pt", weights_only=True)
    model, first = run["Model"](), run["SAVED_AT"]
    optimizer = ours(model, run["RECIPE"])
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    losses = run["losses"](model, optimizer, range(first, first + len(expected)))
    optimizer.deliver()
    assert (losses - expected).max() < 0.005 and losses[-1] < losses[0]
