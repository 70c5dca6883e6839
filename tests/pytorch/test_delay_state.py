# SPDX-License-Identifier: Apache-2.0
"""Checkpoints with a delayed step in flight."""

import copy
import gc
import sys
import warnings
from unittest import mock

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import flat, loss, mlp, ours, step_on
from runs import WAYS, Run
from small_model import loss as counting_loss
from test_delay import DELAYED, MODES, OVERLAP


def eventful(mode, saved=None, first=0, saves=False):
    """Has two overflows at one scale, and a parameter that is frozen for a while."""
    model, scaler = mlp(), scape.GradScaler(machine.device().type, init_scale=64)
    optimizer = ours(model, DELAYED, **mode)
    parts, states, seen, reports = (optimizer, model, scaler), {}, [], {}
    for part, state in zip(parts, saved or ()):
        part.load_state_dict(state)
    for step in range(first, 9):
        if saves:
            states[step] = copy.deepcopy([part.state_dict() for part in parts])
        model[0].weight.requires_grad_(step not in (5, 6))
        bad = step in (3, 4) and dist.get_rank() == 1
        step_on(loss(model, step) * (torch.inf if bad else 1), optimizer, scaler)
        seen.append((flat(model).tolist(), scaler.get_scale(), optimizer.gradient_norm().item()))
        report = optimizer.report()
        assert report["step"] == (step if step < DELAYED["ramp_steps"] else step - 1)
        assert reports.setdefault(report["step"], report) == report
    return seen, states


def resumes_anywhere(options):
    for mode in ({**mode, **options} for mode in MODES):
        seen, states = eventful(mode, saves=True)
        assert seen == eventful(mode)[0]
        frozen = [states[step][1]["0.weight"] for step in (6, 8)]
        assert torch.equal(*frozen) and seen[5][0] != seen[7][0]
        for step in machine.size(range(2, 9), emulated=(4, 6)):
            same = eventful(mode, states[step], step)[0] == seen[step:]
            assert same, (mode, step)


def test_saving_changes_no_bit_and_every_resume_is_bitwise(ranks):
    ranks(2, resumes_anywhere, {})


@pytest.mark.slow
def test_also_in_a_hierarchy(ranks):
    ranks(4, resumes_anywhere, {"ranks_per_node": 2})


def delivered(run):
    """The weights, and the sum of the mean residual's magnitudes."""
    run.optimizer.deliver()
    replica = run.optimizer._replica
    residual = replica.parameter_sets[0].engine._residual.double()
    dist.all_reduce(residual, group=replica.comm.group)
    dist.all_reduce(total := residual.abs().sum())
    return run.weights(), total.item() / replica.comm.size**2


def save(folder, options, skips):
    run = Run(delay=1, **options)
    before = run.train(0, 3)
    bad = skips and dist.get_rank() == 1
    (counting_loss(run.model, 3) * (torch.inf if bad else 1)).backward()
    run.optimizer.step()
    run.save(folder)
    assert run.weights() != before
    expected = delivered(run)
    for way in WAYS:
        load(folder, way, {"overlap_backward": True, "buckets": 2}, expected)
    return expected


def load(folder, way, options, expected):
    run = Run(**options)
    run.load(folder, way)
    run.optimizer.load_state_dict(run.optimizer.state_dict())
    weights, residual = delivered(run)
    assert weights == expected[0] and residual == pytest.approx(expected[1], rel=1e-5)

    run.load(folder, way)  # now the first step delivers, and is itself skipped
    (counting_loss(run.model, 4) * torch.inf).backward()
    run.optimizer.step()
    assert run.weights() == expected[0]


@pytest.mark.gloo_only("the conversion runs on the host")
@pytest.mark.parametrize(
    ("options", "skips"),
    [
        ({}, False),
        pytest.param(OVERLAP, True, marks=pytest.mark.slow),
        pytest.param({**OVERLAP, "save_mean_residual": True}, True, marks=pytest.mark.slow),
        pytest.param(
            {"wire": "float32", "save_mean_residual": True}, False, marks=pytest.mark.slow
        ),
    ],
)
def test_the_step_in_flight_reaches_a_job_of_another_shape(ranks, tmp_path, options, skips):
    expected = ranks(3, save, tmp_path, options, skips)[0]
    ranks(2, load, tmp_path, "dcp", {"delay": 1}, expected)
    if options:
        ranks(4, load, tmp_path, "consolidated", {"ranks_per_node": 2}, expected)


@pytest.mark.parametrize("options", [{}, OVERLAP])
@on_ranks(2)
def test_an_optimizer_that_loses_its_step_in_flight_warns(options):
    def count(end):
        model = mlp()
        optimizer = ours(model, DELAYED, **options)
        first = copy.deepcopy(optimizer.state_dict())
        for step in range(DELAYED["ramp_steps"] + 2):
            step_on(loss(model, step), optimizer)
        optimizer._replica.join()  # the tail refers to it
        end(optimizer, first)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            del optimizer
            gc.collect()
        return sum("lack its last step" in str(each.message) for each in caught)

    assert count(lambda optimizer, first: None) == 1
    assert count(lambda optimizer, first: optimizer.deliver()) == 0
    assert count(lambda optimizer, first: optimizer.state_dict()) == 0
    assert count(lambda optimizer, first: optimizer.load_state_dict(first)) == 0
    for crash, expected in (scape.PeerError("lost"), 0), (KeyError("batch"), 1):
        with mock.patch.object(sys, "last_value", crash, create=True):
            assert count(lambda optimizer, first: None) == expected


@pytest.mark.gloo_only("bookkeeping on the host")
@on_ranks(2)
def test_a_consolidated_state_lasts_until_the_state_changes():
    model = mlp()
    optimizer = ours(model, DELAYED, delay_start=0)

    def step():
        loss(model, 0).backward()
        optimizer.step()

    def is_whole():
        return {"0", "1"} <= optimizer.state_dict()["state"][0]["scape"].keys()

    def load():
        optimizer.load_state_dict(optimizer.state_dict())

    for change in step, optimizer.deliver, load, optimizer.state.popitem, optimizer.flush:
        optimizer.consolidate_state_dict()
        with pytest.raises(ValueError, match="not a state"):
            optimizer.load_state_dict({})
        assert is_whole() == (dist.get_rank() == 0)
        change()
        assert not is_whole(), change


@pytest.mark.gloo_only("bookkeeping on the host")
@on_ranks(1)
def test_a_finalizer_can_save_and_a_mixin_takes_part():
    saved = []

    class Tagged(torch.optim.Optimizer):
        def state_dict(self):
            state = super().state_dict()
            state["param_groups"][0]["tag"] = "saved"
            return state

        def load_state_dict(self, state_dict):
            saved.append(state_dict["param_groups"][0]["tag"])
            super().load_state_dict(state_dict)

    class Mixed(scape.SparseAdamW, Tagged):
        pass

    class Trainer:
        def __del__(self):
            self.optimizer.load_state_dict(self.optimizer.state_dict())

    model, trainer = mlp(), Trainer()
    trainer.itself, trainer.optimizer = trainer, Mixed(model.parameters(), ramp_steps=0)
    del trainer
    gc.collect()
    assert saved == ["saved"]
