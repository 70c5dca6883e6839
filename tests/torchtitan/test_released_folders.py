# SPDX-License-Identifier: Apache-2.0
"""torchtitan's checkpoint folders that releases wrote resume: see tests/fixtures/README.md."""

import os
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import released_runs as released
import torch.distributed as dist
from released_runs import FIXTURES, Record, flat
from titan_runs import RECIPE, checkpointer, small_config, small_model, train
from torchtitan.components.data import TextSequence

LATER_STEPS, VOCABULARY = 3, 32
SPARSE = {"density": 0.1, "ramp_steps": 4}
RECOMMENDED = {"density": 0.1, "damping": 8, "delay": 1}
# Each row has scape's options, the step of the save, and the bound on the later updates' error.
# By step 61, momentum decays alike in 0.6.0 and later releases. 0.5.0 damped by another rule.
# 0.7.0 and 0.8.0 had another bound on the boost.
RUNS = {
    "22f0ee2/torchtitan": ({"recipe": "recommended"}, 70, 0.02),
    "eb4fdb1/torchtitan": ({"recipe": "recommended"}, 70, 0.25),
    "d12e4ed/torchtitan": (RECOMMENDED, 12, 0.1),
    "ded3a56/torchtitan": (RECOMMENDED, 61, 0.02),
    "6083d4c/torchtitan": (RECOMMENDED, 12, 0.15),
    "427423d/torchtitan": (SPARSE, 12, 0.02),
}


def fixed_text(_) -> list[TextSequence]:
    """The recipe's own text depends on Python's version."""
    rows = (np.arange(64 * 33) ** 2 % 251 % VOCABULARY).reshape(-1, 33)
    return [TextSequence(input_ids=row[:-1], labels=row[1:]) for row in rows]


def tiny_config(folder: Path, saved_at: int):
    os.chdir(folder)  # The checkpoint stores the path that it is given.
    RECIPE.Text.build = fixed_text
    config = small_config(".", steps=saved_at + LATER_STEPS)
    model = small_model("llama", config.parallelism, width=16)
    config.model = replace(
        model,
        vocab_size=VOCABULARY,
        layers=model.layers[:1],
        tok_embeddings=replace(model.tok_embeddings, num_embeddings=VOCABULARY),
        lm_head=replace(model.lm_head, out_features=VOCABULARY),
    )
    config.loss.loss_fn.global_vocab_size = VOCABULARY
    return config


def record_of(at_save, at_end) -> Record:
    weights = {"saved": flat(at_save.weights.values()), "later": flat(at_end.weights.values())}
    if hasattr(at_save.optimizer, "deliver"):  # The writer may be a release without the delay.
        at_save.optimizer.deliver()
    return {**weights, **released.moments(at_save.optimizer)}


def write(folder: Path, name: str) -> None:
    options, saved_at, _ = RUNS[name]
    config = tiny_config(folder, saved_at)
    at_save = train(config, options, until=saved_at, checkpointer=checkpointer("saved", saved_at))
    released.write_record(name, record_of(at_save, train(config, options)))
    if dist.get_rank() == 0:
        shutil.copytree("saved", FIXTURES / name / "checkpoint")


def resume(folder: Path, name: str, repeats_options: bool = True) -> None:
    options, saved_at, bound = RUNS[name]
    options = options if repeats_options else {}
    config = tiny_config(folder, saved_at)
    config.checkpointer = checkpointer("checkpoint", saved_at, load_only=True)
    at_save, at_end = train(config, options, until=saved_at), train(config, options)
    assert not at_save.losses and len(at_end.losses) == LATER_STEPS and not at_end.parted
    got, want = record_of(at_save, at_end), released.read_record(name)
    released.expect_same_state(got, want)
    released.expect_same_moves(got, want, later=bound)


@pytest.mark.gloo_only("the releases recorded these runs on CPUs")
@pytest.mark.parametrize("name", RUNS)
def test_a_released_folder_resumes(launch, tmp_path, name):
    if released.begin_fixture(name):
        launch(2, write, name)
    shutil.copytree(FIXTURES / name / "checkpoint", tmp_path / "checkpoint")
    launch(2, resume, name)


@pytest.mark.gloo_only("the releases recorded these runs on CPUs")
@pytest.mark.parametrize("name", ["eb4fdb1/torchtitan", "d12e4ed/torchtitan", "427423d/torchtitan"])
def test_without_options_it_keeps_its_rule(launch, tmp_path, name):
    shutil.copytree(FIXTURES / name / "checkpoint", tmp_path / "checkpoint")
    launch(2, resume, name, False)
