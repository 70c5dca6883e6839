# SPDX-License-Identifier: Apache-2.0
"""The two ways in which a Join ends: with equal models, or with its error for a first rank."""

from contextlib import nullcontext

import machine
import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import CLOSE, DENSE, equal_on_all_ranks, gap, loss, mlp, ours, theirs, train
from scape._comm.communicator import Communicator
from torch import nn
from torch.distributed import fsdp
from torch.distributed.algorithms.join import Join
from torch.distributed.device_mesh import init_device_mesh

RECIPE = {"damping": 8, "delay": 1}
pytestmark = pytest.mark.filterwarnings("ignore:scape. set .damping")


def sharded(model):
    """Returns the options, and this rank's replica."""
    mesh = init_device_mesh(machine.device().type, (2, 2), mesh_dim_names=("between", "within"))
    fsdp.fully_shard(model, mesh=mesh["within"])
    return {"process_group": mesh["between"].get_group()}, mesh["between"].get_local_rank()


def throws(options, passes, is_sharded=False):
    model, twin = mlp(), mlp()
    more, replica = sharded(model) if is_sharded else ({}, dist.get_rank())
    optimizer = ours(model, options, **more)
    for epoch in range(3):
        with (
            pytest.raises(RuntimeError, match="exhausted"),
            Join([optimizer], throw_on_early_termination=True),
        ):
            for step in range(2 * epoch, 2 * epoch + 2 + (epoch % 2 == replica)):
                for left in reversed(range(passes)):
                    with optimizer.no_sync() if left else nullcontext():
                        (loss(model, step) / passes).backward()
                optimizer.step()
                optimizer.zero_grad()
        optimizer.state_dict()  # No rank is left in the middle of a step.
    optimizer.deliver()
    assert optimizer.report()["step"] == 5 and equal_on_all_ranks(model)
    if "damping" not in options:
        train(twin, theirs(twin), 6)
        assert gap(model, twin) < 5 * CLOSE


@pytest.mark.parametrize(
    ("options", "passes"),
    [
        (RECIPE, 2),
        ({**RECIPE, "overlap_backward": True}, 1),
        (DENSE, 1),
        ({**DENSE, "overlap_backward": True}, 2),
    ],
    ids=str,
)
def test_every_epoch_may_end_with_the_first_rank(ranks, options, passes):
    ranks(2, throws, options, passes)


@on_ranks(2)
def test_a_rank_may_run_out_between_two_passes():
    model = mlp()
    optimizer = ours(model, RECIPE)
    for _ in range(2):
        with (
            pytest.raises(RuntimeError, match="exhausted"),
            Join([optimizer], throw_on_early_termination=True),
        ):
            for i in range(3 + dist.get_rank()):
                with nullcontext() if i % 2 else optimizer.no_sync():
                    loss(model, i).backward()
                i % 2 and optimizer.step()
        optimizer.zero_grad()
    optimizer.deliver()
    assert optimizer.report()["step"] == 1 and equal_on_all_ranks(model)


@pytest.mark.parametrize("saves", [True, False])
@on_ranks(2)
def test_the_last_rank_may_end_between_two_passes(saves):
    model = mlp()
    optimizer = ours(model, RECIPE, overlap_backward=not saves)
    for _ in range(2):
        with Join([optimizer]):
            for i in range(2 + 3 * dist.get_rank()):
                with nullcontext() if i % 2 else optimizer.no_sync():
                    loss(model, i).backward()
                if i % 2:
                    optimizer.step()
                    model[2].weight.data.clamp_(-0.05, 0.05)
        if saves:
            optimizer.zero_grad()
            optimizer.consolidate_state_dict()
    train(model, optimizer, 2)
    optimizer.deliver()
    assert equal_on_all_ranks(model)


class Taught(nn.Module):
    def __init__(self):
        super().__init__()
        self.student, self.teacher = mlp(), mlp().requires_grad_(False)
        self.register_buffer("own", torch.tensor([dist.get_rank()], device=machine.device()))

    def forward(self, x):
        return self.student(x)

    @torch.no_grad()
    def follow(self):
        self.teacher[0].weight.lerp_(self.student[0].weight, 0.1)

    @torch.no_grad()
    def clamp(self):
        self.student[2].weight.clamp_(-0.05, 0.05)


def uneven(edit, is_sharded=False, **options):
    model, sent = Taught(), []
    node = dist.get_rank() // options.get("ranks_per_node", 1)
    more, replica = sharded(model) if is_sharded else ({}, node)
    optimizer = ours(model, RECIPE, lr=1e-4, rank_local="own", **more, **options)
    broadcast_all = Communicator.broadcast_all
    most = 18 if edit == "clamp" else 3  # The boosts adapt to the weights after 16 steps.

    def counting(self, tensors, *arguments, **named):
        sent.extend(tensors := [*tensors])
        broadcast_all(self, tensors, *arguments, **named)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Communicator, "broadcast_all", counting)
        for last in 1, 0:
            with Join([optimizer]):
                for step in range(most if replica == last else 1):
                    train(model, optimizer, [step])
                    edit and getattr(model, edit)()
                final = [getattr(p, "_local_tensor", p).clone() for p in model.parameters()]
            now = [getattr(p, "_local_tensor", p) for p in model.parameters()]
            assert equal_on_all_ranks(model) and (replica != last or gap(final, now) == 0)
    train(model, optimizer, 3)
    optimizer.deliver()
    assert equal_on_all_ranks(model) and model.own.item() == dist.get_rank()
    if edit != "clamp":
        assert len(sent) == (2 if edit else 0)


@pytest.mark.parametrize("edit", [None, "follow", "clamp"])
def test_ranks_get_what_differs_from_the_last_one(ranks, edit):
    ranks(2, uneven, edit)


def with_nodes():
    uneven("clamp", ranks_per_node=2)


def with_fsdp2():
    throws(RECIPE, 2, is_sharded=True)
    throws(DENSE, 1, is_sharded=True)
    for edit in None, "follow", "clamp":
        uneven(edit, is_sharded=True)


@pytest.mark.parametrize(
    "case", [pytest.param(with_fsdp2, marks=machine.fsdp2_averages), with_nodes]
)
def test_on_four_ranks(ranks, case):
    ranks(4, case)
