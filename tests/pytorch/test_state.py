# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

import copy
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from small_model import Model, loss
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

import scape


def run(folder: Path, how: str, first: int, last: int, planner: bool) -> tuple[list, float]:
    """Trains from step `first` to `last`, from and to a saved state; returns the weights, and the
    sum of the last 5 losses."""
    folder.mkdir(exist_ok=True)
    model = Model()
    wire = "float32" if planner and first > 0 else "float4"
    optimizer = scape.SparseAdamS(model.parameters(), 3e-3, ramp_steps=20, wire=wire, model=model)
    both = {"model": model, "optimizer": optimizer}
    if first > 0 and how == "checkpoint":
        dcp.load(both, checkpoint_id=folder, planner=scape.LoadPlanner() if planner else None)
    elif first > 0:
        for name, state in torch.load(folder / "state.pt", "cpu").items():
            both[name].load_state_dict(state)
    losses = []
    for step in range(first, last):
        value = loss(model, step)
        losses.append(value.item())
        value.backward()
        optimizer.step()
        optimizer.zero_grad()
    assert optimizer.report()["step"] == last - 1
    if how == "checkpoint":
        dcp.save(both, checkpoint_id=folder)
    else:
        optimizer.consolidate_state_dict(to=0)
        if dist.get_rank() == 0:
            torch.save({name: it.state_dict() for name, it in both.items()}, folder / "state.pt")
    return torch.cat([p.flatten() for p in model.parameters()]).tolist(), sum(losses[-5:])


@pytest.mark.parametrize("how", ["state_dict", "checkpoint"])
def test_a_resumed_run_is_the_same_to_the_bit(ranks, tmp_path, how):
    torch.manual_seed(1)
    whole = ranks(2, run, tmp_path / "whole", how, 0, 30, False)
    ranks(2, run, tmp_path / "parts", how, 0, 25, False)
    assert ranks(2, run, tmp_path / "parts", how, 25, 30, False) == whole


@pytest.mark.parametrize("how, before, after", [("state_dict", 4, 2), ("checkpoint", 2, 3)])
def test_another_number_of_ranks_goes_on_with_another_wire(ranks, tmp_path, how, before, after):
    torch.manual_seed(1)
    reached = [value for _, value in ranks(before, run, tmp_path, how, 0, 30, True)]
    for _, value in ranks(after, run, tmp_path, how, 30, 40, True):
        assert value < min(reached)


def go_back() -> list[list[float]]:
    model = Model()
    optimizer = scape.SparseAdamS(model.parameters(), ramp_steps=0, model=model)
    ends = []
    for step in (0, 1, 2, 3, 4, 5, 6, 3, 4, 5, 6):
        if step == 3 and not ends:
            weights, state = copy.deepcopy(model.state_dict()), optimizer.state_dict()
        elif step == 3:
            model.load_state_dict(weights)
            optimizer.load_state_dict(state)
        loss(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == 6:
            ends.append(torch.cat([p.flatten() for p in model.parameters()]).tolist())
    return ends


def test_a_running_job_can_go_back(ranks):
    for first, second in ranks(2, go_back):
        assert first == second


def load_wrongly(state: str) -> None:
    model = Model()
    optimizer = scape.SparseAdamW(model.parameters(), ramp_steps=0, model=model)
    if state == "of torch":
        dense = torch.optim.SGD(model.parameters(), momentum=0.9)
        loss(model, 0).backward()
        dense.step()
        optimizer.load_state_dict(dense.state_dict())
    elif state == "of one rank":
        dist.all_gather_object(states := [None, None], optimizer.state_dict())
        optimizer.load_state_dict(states[0])


@pytest.mark.parametrize(
    "state, text", [("of torch", "not a state of scape"), ("of one rank", "consolidate_state_dict")]
)
def test_a_state_that_does_not_fit_is_an_error_on_every_rank(ranks, state, text):
    for answer in ranks(2, load_wrongly, state, may_fail=True):
        assert text in answer


def ask_torch_for_the_state() -> int:
    model = Model()
    optimizer = scape.SparseAdamW(model.parameters(), ramp_steps=0, model=model)
    optimizer.load_state_dict(optimizer.state_dict())
    optimizer.step()
    get_optimizer_state_dict(model, optimizer)
    return optimizer.report()["step"]


def test_torch_takes_no_step_to_get_the_state(ranks):
    assert ranks(2, ask_torch_for_the_state) == [0, 0]
