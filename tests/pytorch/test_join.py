# SPDX-License-Identifier: Apache-2.0
"""torch's Join, for ranks with unequally many batches."""

import copy

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import (
    CLOSE,
    equal_on_all_ranks,
    gap,
    loss,
    mlp,
    no_warning,
    one_warning,
    ours,
    theirs,
)
from torch import nn
from torch.distributed.algorithms.join import Join
from torch.optim.lr_scheduler import CosineAnnealingLR

RECIPE = {"damping": 8, "delay": 1}
CLIP = 0.05
# Each epoch's batches per rank. In the end, every rank has missed steps.
EPOCHS = [(4, 2), (3, 0), (2, 3)]


def rates():
    optimizer = theirs(nn.Linear(1, 1))
    schedule = CosineAnnealingLR(optimizer, 12)
    for _ in range(12):
        yield optimizer.param_groups[0]["lr"]
        optimizer.step(), schedule.step()


def reference(divides_by_all, catches_up):
    """Each step has the rate of the active rank whose scheduler is furthest."""
    twin, taken, schedule = mlp(), [0, 0], [*rates()]
    adamw = theirs(twin)
    for epoch, lengths in enumerate(EPOCHS):
        for step in range(max(lengths)):
            active = [rank for rank, length in enumerate(lengths) if step < length]
            adamw.param_groups[0]["lr"] = schedule[max(taken[rank] for rank in active)]
            adamw.zero_grad()
            for rank in active:
                own = loss(twin, 10 * epoch + step, rank)
                (own / (2 if divides_by_all else len(active))).backward()
                taken[rank] += 1
            nn.utils.clip_grad_norm_(twin.parameters(), CLIP)
            adamw.step()
        taken = [max(taken)] * 2 if catches_up else taken
    return twin


def run_epoch(model, optimizer, schedule, epoch, **arguments):
    with Join([optimizer], **arguments):
        for step in range(EPOCHS[epoch][dist.get_rank()]):
            optimizer.zero_grad()  # This leaves a gradient behind when the rank runs out.
            loss(model, 10 * epoch + step).backward()
            optimizer.step()
            schedule.step()
        if epoch == 2:
            optimizer.deliver()  # This comes too early on the rank that has run out.


def run_epochs(model, optimizer, catches_up, **arguments):
    schedule = CosineAnnealingLR(optimizer, 12)
    with no_warning() if catches_up else one_warning("pass scheduler= to Join"):
        for epoch in range(len(EPOCHS)):
            given = schedule if catches_up else None
            run_epoch(model, optimizer, schedule, epoch, scheduler=given, **arguments)
    assert (schedule.last_epoch == 10) == catches_up


@pytest.mark.parametrize(
    ("options", "divides_by_all", "catches_up"),
    [({"overlap_backward": True}, True, True), ({}, False, False)],
    ids=str,
)
@on_ranks(2)
def test_ranks_that_have_run_out_follow_the_active_ones(options, divides_by_all, catches_up):
    model = mlp()
    optimizer = ours(model, max_grad_norm=CLIP, **options)
    run_epochs(model, optimizer, catches_up, divide_by_initial_world_size=divides_by_all)
    assert gap(model, reference(divides_by_all, catches_up)) < 2 * CLOSE
    assert equal_on_all_ranks(model)


@pytest.mark.parametrize("transport", [pytest.param(None, marks=pytest.mark.core), "host"])
@on_ranks(2)
def test_the_recommended_settings_keep_equal_weights(transport):
    model = mlp()
    optimizer = ours(model, RECIPE, max_grad_norm=1.0, transport=transport)
    run_epochs(model, optimizer, catches_up=False)
    assert optimizer.report()["step"] == 9 and equal_on_all_ranks(model)
    with no_warning():
        optimizer.flush()  # The ranks' rates still differ, and damping decays all weights by them.
    assert equal_on_all_ranks(model) and loss(model, 0) < 0.9 * loss(mlp(), 0)


@on_ranks(2)
def test_a_run_resumes_bitwise_after_an_uneven_epoch():
    def start():
        optimizer = ours(model := mlp(), RECIPE)
        return model, optimizer, CosineAnnealingLR(optimizer, 12)

    straight, resumed = start(), start()
    run_epoch(*straight, 0, scheduler=straight[2])
    for old, new in zip(straight, resumed):
        new.load_state_dict(copy.deepcopy(old.state_dict()))
    for parts in straight, resumed:
        for epoch in 0, 2:
            run_epoch(*parts, epoch, scheduler=parts[2])
    assert gap(straight[0], resumed[0]) == 0


@pytest.mark.parametrize("overlap", [False, True])
@on_ranks(2)
def test_accumulation_a_loss_scale_and_buffers(overlap):
    """Rank 0 runs out between a step's micro-batches, and must not give out its buffers."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.BatchNorm1d(32), mlp()).to(machine.device())
    optimizer = ours(model, overlap_backward=overlap)
    scaler = scape.GradScaler(machine.device().type, init_scale=4.0)
    with no_warning(), Join([optimizer]):
        for i in range(12 if dist.get_rank() else 3):
            with torch.enable_grad() if i % 2 else optimizer.no_sync():
                scaler.scale(loss(model, i)).backward()
            if i % 2:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
    assert optimizer.report()["step"] == 5 and equal_on_all_ranks(model)
    assert equal_on_all_ranks([*model.buffers()]) and model[0].num_batches_tracked > 6


@on_ranks(2)
def test_refusals():
    model = mlp()
    with pytest.raises(ValueError, match="needs divide_by_initial_world_size=True"):
        Join([ours(mlp(), overlap_backward=True)], divide_by_initial_world_size=False)
    optimizer = ours(model, params=model[0].parameters())
    optimizer.average_gradients(theirs(model[2]))
    with pytest.raises(ValueError, match="second optimizer"):
        Join([optimizer])
    optimizer = ours(model)
    with pytest.raises(TypeError, match="scheduler is a ReduceLROnPlateau"):
        Join([optimizer], scheduler=torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer))
    strict = Join([optimizer], throw_on_early_termination=True)
    with pytest.raises(RuntimeError, match="exhausted"), strict:
        for step in range(1 + dist.get_rank()):
            loss(model, step).backward()
            optimizer.step()
