# SPDX-License-Identifier: Apache-2.0
"""What is particular to Accelerate."""

from __future__ import annotations

from datetime import timedelta

import machine
import pytest
import scape
import torch
import torch.distributed as dist
import transformers
from accelerate import (
    DataLoaderConfiguration,
    DDPCommunicationHookType,
    DistributedDataParallelKwargs,
)
from forking import on_ranks
from reference import equal_on_all_ranks
from scape.integrations._shared import saving
from scape.integrations.accelerate import Accelerator
from torch.optim import AdamW, lr_scheduler


def linear():
    model = torch.nn.Linear(64, 64)
    return model, AdamW(model.parameters())


def backward(accelerator, model):
    x = torch.full((64,), 1.0 + dist.get_rank(), device=machine.device())
    accelerator.backward(model(x).square().sum())


def prepared(**options):
    accelerator = Accelerator(scape={"total_steps": 8, **options})
    return accelerator, *accelerator.prepare(*linear())


def raises(message):
    return pytest.raises((RuntimeError, TypeError, ValueError), match=f"^scape: {message}")


@on_ranks(2)
def test_run_length():
    def densities(options, schedule=None, **arguments):
        options = {"damping": 0, **options}
        accelerator, (model, optimizer) = Accelerator(scape=options, **arguments), linear()
        scheduler, optimizer, model = accelerator.prepare(
            schedule and schedule(optimizer), optimizer, model
        )
        assert scheduler is None or scheduler.scheduler.optimizer is optimizer.optimizer
        result = []
        for _ in range(6):
            backward(accelerator, model)
            optimizer.step()
            result.append(optimizer.optimizer.report()["density"])
        return result

    def cosine(steps):
        return lambda optimizer: transformers.get_cosine_schedule_with_warmup(optimizer, 1, steps)

    expected = densities({"ramp_steps": 12, "ramp_power": 0.5})
    assert expected != densities({"ramp_steps": 8, "ramp_power": 0.5})
    assert densities({"ramp_steps": 12}) == densities({"total_steps": 16, "ramp_power": 1})
    assert expected == densities({"total_steps": 16}, cosine(1000))
    assert expected == densities({}, cosine(32))
    assert expected == densities({}, cosine(16), dataloader_config=DataLoaderConfiguration(True))
    assert expected == densities({}, lambda opt: lr_scheduler.OneCycleLR(opt, 1e-3, 32))
    assert expected == densities({}, lambda opt: transformers.get_wsd_schedule(opt, 2, 10, 32))
    assert densities({"density": 1, "optimizer_class": scape.SparseAdamS}) == [1] * 6
    for schedule, arguments in (
        (None, {}),
        (lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 32), {}),
        (cosine(32), {"step_scheduler_with_optimizer": False}),
    ):
        with raises(".*total_steps"):
            densities({}, schedule, **arguments)


@on_ranks(2)
def test_clipping():
    accelerator, model, optimizer = prepared(density=1, wire="float32")
    backward(accelerator, model)
    mean = torch.cat([p.grad.flatten() for p in model.parameters()]) / 2
    dist.all_reduce(mean)
    accelerator.clip_grad_norm_(model.parameters(), 0.5)
    norm = accelerator.clip_grad_norm_(model.parameters(), 2)
    assert optimizer.optimizer.max_grad_norm == 0.5
    assert norm.item() == pytest.approx(mean.norm().item(), rel=0.1)
    optimizer.step()
    assert norm.item() == pytest.approx(mean.norm().item(), rel=1e-5)
    assert optimizer.optimizer.max_grad_norm is None

    backward(accelerator, model)
    with raises("norm_type"):
        accelerator.clip_grad_norm_(model.parameters(), 1, norm_type=1)
    with raises("clip_grad_norm_ needs exactly"):
        accelerator.clip_grad_norm_(model.weight, 1)
    with raises("the norm to clip to is 0"):
        accelerator.clip_grad_norm_(model.parameters(), 0)
    with raises("clipping by value"):
        accelerator.clip_grad_value_(model.parameters(), 1)
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1)
    with raises("clip_grad_norm_ has clipped this rank's own"):
        optimizer.step()


@on_ranks(2)
def test_separate_calls_and_two_models():
    accelerator = Accelerator(scape={"total_steps": 8})
    torch.manual_seed(dist.get_rank())
    model = torch.nn.Sequential(linear()[0], linear()[0])
    original = AdamW(model.parameters())
    parts = [lr_scheduler.ConstantLR(original, 0.5), lr_scheduler.ExponentialLR(original, 0.5)]
    scheduler = lr_scheduler.SequentialLR(original, parts, [1])
    accelerator.prepare(*model)
    optimizer = accelerator.prepare(original)
    for _ in range(3):
        backward(accelerator, model)
        optimizer.step()
        scheduler.step()  # not prepared
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.25e-3)
    with raises("this AdamW was replaced"):
        original.step()
    assert equal_on_all_ranks(model)


@pytest.mark.parametrize("broadcast", [True, False])
@on_ranks(2)
def test_broadcast_buffers_of_ddp_is_followed(broadcast):
    handler = DistributedDataParallelKwargs(broadcast_buffers=broadcast)
    accelerator = Accelerator(kwargs_handlers=[handler], scape={"total_steps": 8})
    model = torch.nn.BatchNorm1d(4)
    model, optimizer = accelerator.prepare(model, AdamW(model.parameters()))
    torch.manual_seed(dist.get_rank())
    accelerator.backward(model(torch.randn(8, 4).to(machine.device())).pow(3).sum())
    optimizer.step()
    assert equal_on_all_ranks(model.running_mean) == broadcast


@pytest.mark.parametrize("options", [{"damping": 8, "delay": 1}, {"density": 1}], ids=str)
@on_ranks(2)
def test_join_uneven_inputs(options):
    accelerator, (model, optimizer) = Accelerator(scape={"total_steps": 6, **options}), linear()
    loader = torch.utils.data.DataLoader(torch.randn(5, 64, generator=torch.Generator()))
    schedule = lr_scheduler.LinearLR(optimizer, 1, 0.1, 12)
    model, optimizer, loader, schedule = accelerator.prepare(model, optimizer, loader, schedule)
    own = 0
    for _ in range(2):
        with accelerator.join_uneven_inputs([model], even_batches=False):
            for x in loader:
                accelerator.backward(model(x).square().sum())
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step(), schedule.step(), optimizer.zero_grad()
                own += 1
    assert own == 6 - 2 * dist.get_rank() and len(loader) == 3
    assert optimizer.optimizer.report()["step"] == 5 and schedule.scheduler.last_epoch == 12
    assert equal_on_all_ranks(model.weight)


@on_ranks(2)
def test_refusals():
    with raises(".*fsdp_plugin"):
        Accelerator(fsdp_plugin=object())
    with raises("comm_hook"):
        handler = DistributedDataParallelKwargs(comm_hook=DDPCommunicationHookType.BF16)
        Accelerator(kwargs_handlers=[handler])
    with raises("total_steps is 0"):
        Accelerator(scape={"total_steps": 0})
    with raises("'lr' is not one of the options"):
        Accelerator(scape={"lr": 1e-3})

    accelerator, (model, optimizer) = Accelerator(scape={"total_steps": 8}), linear()
    with raises("no prepared model"):
        accelerator.prepare(optimizer)
    with raises("the optimizer is Adam,"):
        accelerator.prepare(model, torch.optim.Adam(model.parameters()))
    with raises("nothing averages the gradients of Linear"):
        backward(accelerator, model)
    with raises("the options .* cannot be applied"):
        accelerator.prepare(scape.SparseAdamW(model.parameters(), density=1))
    with raises("join_uneven_inputs got a Linear"), accelerator.join_uneven_inputs([model]):
        pass
    accelerator.prepare(*linear())
    with pytest.warns(UserWarning, match="^scape: nothing averages the gradients of Linear"):
        backward(accelerator, model)


@on_ranks(2)
def test_save_on_main_process_alone(tmp_path):
    accelerator = prepared()[0]
    if accelerator.is_main_process:
        saving.PATIENCE_SECONDS = 0.05
        dist.distributed_c10d._get_default_store().set_timeout(timedelta(seconds=0.5))
        with pytest.warns(UserWarning, match="save on every rank"), raises("other ranks have not"):
            accelerator.save_state(tmp_path)
