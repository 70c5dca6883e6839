# SPDX-License-Identifier: Apache-2.0
"""Megatron's checkpoint folders that releases wrote resume: see tests/fixtures/README.md."""

import os
from pathlib import Path

import pytest
import released_runs as released
import small_gpt
import torch
from released_runs import FIXTURES, Record, flat
from small_gpt import OVERLAP, SPARSE, Run

LATER_STEPS = 3
RECOMMENDED = {"density": 0.1, "damping": 8, "delay": 1}
# Each row has scape's options, the step of the save, and the bound on the later updates' error.
# By step 61, momentum decays alike in 0.6.0 and later releases. 0.5.0 damped by another rule.
# 0.8.0 had another bound on the boost, also in its update in flight.
RUNS = {
    "22f0ee2/megatron": ({"recipe": "recommended"}, 70, 0.02),
    "eb4fdb1/megatron": ({"recipe": "recommended"}, 70, 0.15),
    "d12e4ed/megatron": (RECOMMENDED, 12, 0.02),
    "ded3a56/megatron": (RECOMMENDED, 61, 0.02),
    "6083d4c/megatron": (RECOMMENDED, 12, 0.15),
    "427423d/megatron": (SPARSE, 12, 0.02),
}


def delays(name: str) -> bool:
    return RUNS[name][0] is not SPARSE


def new_run(name: str, seed: int) -> Run:
    os.chdir(FIXTURES / name)  # The checkpoint stores the path that it is given.
    small_gpt.TEXT = torch.arange(1000) ** 2 % 251  # The usual text depends on Python's version.
    small_gpt.start()
    return Run(RUNS[name][0], ddp=OVERLAP, seed=seed, num_layers=1, hidden_size=12)


def go_on(name: str, run: Run) -> Record:
    def after(steps: int):
        run.train(steps)
        if delays(name):
            run.optimizer.deliver()
        return flat(run.parameters())

    weights = {"saved": flat(run.parameters()), "delivered": after(0)}
    return {**weights, **released.moments(run.optimizer.optimizer), "later": after(LATER_STEPS)}


def write(name: str) -> None:
    run = new_run(name, seed=0).train(RUNS[name][1]).save(Path("checkpoint"))
    released.write_record(name, go_on(name, run))


def resume(name: str) -> None:
    run, bound = new_run(name, seed=1).load(Path("checkpoint")), RUNS[name][2]
    got, want = go_on(name, run), released.read_record(name)
    assert (want["saved"] != want["delivered"]).any() == delays(name)
    released.expect_same_state(got, want)
    delivered = bound if name.startswith("eb4fdb1") else 0.02
    released.expect_same_moves(got, want, delivered=delivered, later=bound)
    assert run.copies_are_equal()


@pytest.mark.gloo_only("the releases recorded these runs on CPUs")
@pytest.mark.parametrize("name", RUNS)
def test_a_released_folder_resumes(ranks, name):
    if released.begin_fixture(name):
        ranks(2, write, name)
    ranks(2, resume, name)
