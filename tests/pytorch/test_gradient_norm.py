# SPDX-License-Identifier: Apache-2.0
"""The reported norm shows a spike, and a script that skips steps by it goes on."""

import math
from contextlib import nullcontext

import machine
import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import flat, loss, mlp, no_warning, nodes_mesh, ours, scape_warnings, train
from regrouping import everyone
from saved_jobs import NODES, OVERLAP
from torch import nn
from torch.distributed import fsdp
from torch.nn.utils import clip_grad_value_

DAMPED = {"density": 0.1, "damping": 4, "delay": 1, "max_grad_norm": 1.0, "lr": 1e-3}
SPIKE = 4
on_host = pytest.mark.gloo_only("the cases on the recommended path cover GPUs")


def norms_of_a_spike(options, model=None, micro_batches=1, steps=SPIKE + 5):
    """Only the last rank has the spike. Returns the reported and the dense norms, by step."""
    model, twin, reported, dense = model or mlp(), mlp(), {}, []
    optimizer = ours(model, DAMPED, **options)
    for step in range(steps):
        has_spike = step == SPIKE and dist.get_rank() == dist.get_world_size() - 1
        scale = (1000 if has_spike else 1) / micro_batches
        nn.utils.vector_to_parameters(flat(model), twin.parameters())
        gradient = flat(torch.autograd.grad(loss(twin, step), [*twin.parameters()]))
        dist.all_reduce(gradient.mul_(scale * micro_batches / dist.get_world_size()))
        dense.append(gradient.norm().item())
        for left in reversed(range(micro_batches)):
            with optimizer.no_sync() if left else nullcontext():
                (scale * loss(model, step)).backward()
        optimizer.step()
        optimizer.zero_grad()
        report = optimizer.report()
        assert optimizer.gradient_norm().item() == pytest.approx(report["gradient_norm"])
        reported[report["step"]] = report["gradient_norm"]
    optimizer.deliver()
    assert all(other == reported for other in everyone(reported))
    return [reported[step] for step in range(steps - 1)], dense[:-1]


def spike(options, model=None, micro_batches=1, steps=SPIKE + 5):
    with no_warning():
        reported, dense = norms_of_a_spike(options, model, micro_batches, steps)
    # Equal micro-batches are the worst case of the estimate, which assumes independent ones.
    assert 0.95 / math.sqrt(micro_batches) < reported[SPIKE] / dense[SPIKE] < 1.05
    most = math.sqrt(dist.get_world_size())
    for step, (found, true) in enumerate(zip(reported, dense)):
        assert 1 / most / math.sqrt(micro_batches) < found / true < most * 1.01, step


def test_a_spike_shows_on_the_recommended_path(ranks):
    ranks(2, spike, OVERLAP, None, 1, SPIKE + 3)


@on_host
@on_ranks(2)
def test_a_spike_shows_in_every_mode():
    undamped = {"damping": 0, "ramp_steps": 0, "delay": 0}
    for options in {}, {"delay": 0}, {"max_grad_norm": math.inf}, undamped:
        spike(options)
        spike({**options, **OVERLAP})
    spike(OVERLAP, micro_batches=3)
    model = mlp()
    model[2].register_forward_pre_hook(lambda _, x: x[0].bfloat16())
    model[2].bfloat16()
    spike(OVERLAP, model)


@on_host
@on_ranks(4)
def test_a_spike_shows_with_nodes():
    spike(NODES)
    spike({**NODES, **OVERLAP})


def skips(options, clear, model=None, spikes=(5, 15)):
    model, skipped = model or mlp(), []
    optimizer = ours(model, DAMPED, **options)
    with scape_warnings() as texts:
        for step in range(spikes[-1] + 5):
            ((1000 if step in spikes else 1) * loss(model, step)).backward()
            if optimizer.gradient_norm() > 1:
                assert optimizer.report()["gradient_norm"] > 1
                skipped.append(step)
            else:
                optimizer.step()
            clear(model, optimizer)
    assert skipped == [step + 1 + options.get("delay", 1) for step in spikes], (options, skipped)
    assert sum("skipped a step" in text for text in texts) == 1
    optimizer.deliver()


CLEARS = [
    lambda model, _: model.zero_grad(),
    lambda model, _: model.zero_grad(set_to_none=False),
    lambda _, optimizer: optimizer.zero_grad(set_to_none=False),
]


def skipping_by_the_norm():
    for options in {}, {"delay": 0}, {"max_grad_norm": math.inf}:
        for clear in CLEARS:
            skips(options, clear)


def reading_without_skipping():
    """Neither micro-batches, nor reads around zero_grad(), nor a discarded spike change it."""
    for options, to_none in ({}, True), ({}, False), (OVERLAP, True):
        model = mlp()
        train(model, optimizer := ours(model, DAMPED, **options), 3)
        with no_warning():
            for step in range(3):
                optimizer.zero_grad(to_none)
                first = optimizer.gradient_norm()
                for _ in range(2):
                    with optimizer.no_sync():
                        loss(model, step).backward()
                    assert optimizer.gradient_norm() == first > 0
                optimizer.step()
                second = optimizer.gradient_norm()
                optimizer.zero_grad(to_none)
                assert optimizer.gradient_norm() == second > 0
        if not options:
            (1000 * loss(model, 3)).backward()
            optimizer.zero_grad()
        train(model, optimizer, 2)
        assert 0 < optimizer.gradient_norm() < 1
        optimizer.deliver()


def logging_while_skipping():
    """The script skips by its loss, and logs the norm before or after it decides."""
    for options in {}, {"delay": 0}:
        for reads_first in False, True:
            optimizer, norms = ours(model := mlp(), DAMPED, **options), []
            with no_warning():
                for step in range(9):
                    optimizer.zero_grad()
                    loss(model, step).backward()
                    norms += [optimizer.report()["gradient_norm"]] * reads_first
                    if step not in (4, 5, 6):
                        optimizer.step()
                    norms += [optimizer.report()["gradient_norm"]] * (not reads_first)
            assert norms[4] == norms[5] == norms[6] > 0
            optimizer.deliver()


def skipping_just_above_a_limit():
    optimizer, skipped = ours(model := mlp(), DAMPED), 0
    train(model, optimizer, 4)
    with scape_warnings() as texts:
        for step in range(30):
            loss(model, step).backward()
            if optimizer.gradient_norm() == 0:
                break
            skipped += 1
            optimizer.zero_grad()
    assert skipped == 16 and len(texts) == 1
    optimizer.deliver()


@on_ranks(2)
def test_the_first_delayed_step_has_a_norm():
    for options in {}, OVERLAP:
        optimizer = ours(model := mlp(), DAMPED, **options)
        train(model, optimizer, 1)
        first, reported = optimizer.gradient_norm(), optimizer.report()["gradient_norm"]
        optimizer.deliver()
        assert first == optimizer.gradient_norm() > 0 and reported == pytest.approx(first.item())


@on_host
@pytest.mark.parametrize("case", [logging_while_skipping, skipping_just_above_a_limit])
def test_the_norm_is_zero_only_for_a_script_that_skips_by_it(ranks, case):
    ranks(2, case)


@on_host
@pytest.mark.parametrize("case", [skipping_by_the_norm, reading_without_skipping])
def test_scripts_that_read_the_norm(ranks, case):
    ranks(2, case)


def test_a_script_that_skips_goes_on(ranks):
    ranks(2, skips, {}, CLEARS[0], None, [1])


@on_ranks(2)
def test_clipping_by_value_names_the_way_out():
    model = mlp()
    optimizer = ours(model, DAMPED, **OVERLAP)
    loss(model, 0).backward()
    for clip in clip_grad_value_, nn.utils.clip_grad_value_:
        with pytest.raises(RuntimeError, match=r"scape: .*clip_grad_value_.*register_hook"):
            clip(model.parameters(), 0.1)
    loss(other := mlp(), 0).backward()
    clip_grad_value_(other.parameters(), 1e-4)
    assert flat(p.grad for p in other.parameters()).max().item() == pytest.approx(1e-4)
    optimizer.step(), optimizer.deliver()


@on_host
@machine.fsdp2_averages
@on_ranks(4)
def test_with_fsdp2():
    mesh = nodes_mesh()
    for options in {"delay": 0}, {}:
        fsdp.fully_shard(model := mlp(), mesh=mesh["within"])
        spike({**options, "process_group": mesh["between"].get_group()}, model)
        fsdp.fully_shard(model := mlp(), mesh=mesh["within"])
        skips({**options, "process_group": mesh["between"].get_group()}, CLEARS[0], model, [2])
