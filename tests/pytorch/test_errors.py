# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

import copy
import gc
import math
import re
from typing import Callable

import machine
import pytest
import torch
import torch.distributed as dist
from small_model import Model, loss
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.parallel import DistributedDataParallel

import scape


def make(model: nn.Module, **options: object) -> torch.optim.Optimizer:
    return scape.SparseAdamW(model.parameters(), model=model, **{"ramp_steps": 10, **options})


def half_a_model() -> None:
    model = Model()
    if dist.get_rank() == 1:
        model.hidden.double()
    make(model)


def two_devices() -> None:
    model = Model()
    model.hidden.weight = nn.Parameter(torch.empty(256, 64, device="meta"))
    make(model)


def no_device() -> None:
    make(Model().to("meta"))


def another_type_later() -> None:
    model = Model()
    optimizer = make(model)
    loss(model.bfloat16(), 0).backward()
    optimizer.step()


def two_models() -> None:
    make(Model(64 if dist.get_rank() == 0 else 32))


def two_densities() -> None:
    make(Model(), density=0.1 if dist.get_rank() == 0 else 0.2)


def two_buffers() -> None:
    model = Model()
    model.scale = torch.ones(2 + dist.get_rank(), device=machine.device())
    make(model)


def unfrozen_later() -> None:
    model = Model()
    optimizer = make(model)
    if dist.get_rank() == 1:
        model.frozen.double()
    model.frozen.requires_grad_()
    optimizer.step()


def two_rates() -> None:
    scape.SparseAdamW([{"params": Model().parameters(), "lr": 1 + dist.get_rank()}], density=1)


def backward_too_late() -> None:
    model = Model()
    optimizer = make(model)
    late = loss(model, 0)
    loss(model, 1).backward()
    optimizer.step()
    late.backward()


def another_memory_format() -> None:
    model = nn.Conv2d(2, 3, 3).to(machine.device())
    state = make(model).state_dict()
    make(model.to(memory_format=torch.channels_last)).load_state_dict(state)


def activation_checkpointing() -> None:
    model = Model()
    state = make(model).state_dict()
    model.hidden = checkpoint_wrapper(model.hidden)
    make(model).load_state_dict(state)


def nothing_to_train() -> None:
    make(Model().requires_grad_(False))


def errors(functions: list[Callable[[], object]]) -> list[str]:
    found = []
    for function in functions:
        try:
            function()
            found.append("no error")
        except Exception as error:
            found.append(f"{type(error).__name__}: {error}")
    return found


def test_wrong_input_is_one_error_on_every_rank(ranks):
    expected = [
        (half_a_model, "rank 1: parameter 'hidden.weight' is torch.float64"),
        (two_devices, "'hidden.weight' is on meta and 'tokens.weight' on (cpu|cuda)"),
        (no_device, "is on meta, expected a CPU or a GPU"),
        (another_type_later, "has become torch.bfloat16"),
        (two_models, r"rank 1: .*'tokens.weight'.*\(50, 32\).* differs from .*\(50, 64\)"),
        (two_densities, r"rank 1: .*density.*0.2.* differs from .*0.1.* on rank 0"),
        (two_buffers, r"rank 1: .*buffer.*\(3,\).* differs from .*\(2,\)"),
        (unfrozen_later, "rank 1: parameter 'frozen.weight' is torch.float64"),
        (two_rates, r"rank 1: .*lr of group 0.* 2.0, which differs from 1.0"),
        (backward_too_late, "modified by an inplace operation"),
        (another_memory_format, "no error"),
        (activation_checkpointing, "no error"),
        (nothing_to_train, "no parameter needs a gradient"),
        (lambda: make(Model(), density=2), "density is 2, expected more than 0"),
        (lambda: make(Model(), ramp_steps=None, damping=0), "ramp_steps is not set"),
        (lambda: make(Model(), ramp_steps=2.5), "ramp_steps is 2.5, expected a whole number"),
        (lambda: make(Model(), wire="float5"), "wire is 'float5'"),
        (lambda: make(Model(), lr=dist.get_rank()), r"rank 1: .*lr.* 1.0, which differs from 0.0"),
        (lambda: make(Model(), lr=-1), "lr is -1, expected 0 or more"),
        (lambda: make(DistributedDataParallel(Model())), "hand over its module"),
        (lambda: scape.SparseAdamW([{"params": Model().parameters(), "eps": 0}]), "eps is 0"),
        (lambda: make(Model()).add_param_group({"params": [], "lr": -1}), "lr is -1"),
        (lambda: copy.deepcopy(make(Model())), "cannot be copied"),
        (lambda: make(Model()).load_state_dict({}), "not a state of scape"),
        (lambda: make(Model()).load_state_dict(None), "not a state of scape"),
        (lambda: make(Model(), max_grad_norm=math.nan), "max_norm is nan"),
        (
            lambda: make(Model()).consolidate_state_dict(to=2),
            "to is 2, expected a rank from 0 to 1",
        ),
    ]
    for answers in ranks(2, errors, [function for function, _ in expected]):
        for answer, (_, text) in zip(answers, expected):
            assert re.search(text, answer)


class Collecting(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return 4

    def __getitem__(self, i: int) -> torch.Tensor:
        gc.collect()
        return torch.ones(1)


def load_behind_a_dropped_optimizer() -> int:
    gc.disable()
    torch.set_num_threads(2)
    optimizer = make(Model())
    optimizer.itself = optimizer  # so that it is left to the garbage collector ...
    del optimizer
    # ... which first runs in the loader's process, a fork without the optimizer's threads.
    return len([*torch.utils.data.DataLoader(Collecting(), num_workers=1, timeout=60)])


def test_an_optimizer_may_end_in_a_forked_process(ranks):
    assert ranks(1, load_behind_a_dropped_optimizer) == [4]


def test_there_has_to_be_a_process_group():
    with pytest.raises(RuntimeError, match="init_process_group"):
        make(Model())


def overflow(scaler_type: type, unscale: bool) -> list[tuple[bool, float, bool]]:
    model = Model()
    optimizer = make(model, max_grad_norm=1.0)
    scaler = scaler_type(device=machine.device().type, init_scale=1024.0)
    result = []
    for step in range(4):
        before = model.hidden.weight.clone()
        scaler.scale(loss(model, step)).backward()
        if step == 2 and dist.get_rank() == 1:
            model.hidden.weight.grad[3, 4] = torch.inf
        if unscale:
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        same = torch.equal(before, model.hidden.weight)
        assert optimizer.report()["gradient_norm"] < 50  # without the scale
        result.append((optimizer.report()["skipped"], scaler.get_scale(), same))
    return result


@pytest.mark.parametrize("unscale", [False, True])
def test_an_inf_on_one_rank_makes_all_skip_and_lower_the_scale(ranks, unscale):
    step, skip = (False, 1024.0, False), (True, 512.0, True)
    expected = [step, step, skip, (False, 512.0, False)]
    assert ranks(2, overflow, scape.GradScaler, unscale) == [expected, expected]


@pytest.mark.core
def test_with_the_scaler_of_torch_all_skip_too(ranks):
    for answer in ranks(2, overflow, torch.amp.GradScaler, False):
        assert [skipped for skipped, _, _ in answer] == [False, False, True, False]
