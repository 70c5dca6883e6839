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

SAVED_AT, LATER_STEPS = 12, 3
# Each row has scape's options, and the bound on the error of the later updates.
RUNS = {
    "6083d4c/megatron": ({"density": 0.1, "damping": 8, "delay": 1}, 0.8),
    "427423d/megatron": (SPARSE, 0.02),
}


def new_run(name: str, seed: int) -> Run:
    os.chdir(FIXTURES / name)  # The checkpoint stores the path that it is given.
    small_gpt.TEXT = torch.arange(1000) ** 2 % 251  # The usual text depends on Python's version.
    small_gpt.start()
    return Run(RUNS[name][0], ddp=OVERLAP, seed=seed, num_layers=1, hidden_size=12)


def go_on(name: str, run: Run) -> Record:
    def after(steps: int):
        run.train(steps)
        if "delay" in RUNS[name][0]:
            run.optimizer.deliver()
        return flat(run.parameters())

    weights = {"saved": flat(run.parameters()), "delivered": after(0)}
    return {**weights, **released.moments(run.optimizer.optimizer), "later": after(LATER_STEPS)}


def write(name: str) -> None:
    run = new_run(name, seed=0).train(SAVED_AT).save(Path("checkpoint"))
    released.write_record(name, go_on(name, run))


def resume(name: str) -> None:
    run, (options, bound) = new_run(name, seed=1).load(Path("checkpoint")), RUNS[name]
    got, want = go_on(name, run), released.read_record(name)
    assert (want["saved"] != want["delivered"]).any() == ("delay" in options)
    released.expect_same_state(got, want)
    released.expect_same_moves(got, want, delivered=0.05, later=bound)
    assert run.copies_are_equal()


@pytest.mark.gloo_only("the releases recorded these runs on CPUs")
@pytest.mark.parametrize("name", RUNS)
def test_a_released_folder_resumes(ranks, name):
    if released.begin_fixture(name):
        ranks(2, write, name)
    ranks(2, resume, name)
