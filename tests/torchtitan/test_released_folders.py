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

SAVED_AT, LATER_STEPS, VOCABULARY = 12, 3, 32
SPARSE = {"density": 0.1, "ramp_steps": 4}
# Each row has scape's options, and the bound on the error of the later updates.
RUNS = {
    "6083d4c/torchtitan": ({"density": 0.1, "damping": 8, "delay": 1}, 0.8),
    "427423d/torchtitan": (SPARSE, 0.02),
}


def fixed_text(_) -> list[TextSequence]:
    """The recipe's own text depends on Python's version."""
    rows = (np.arange(64 * 33) ** 2 % 251 % VOCABULARY).reshape(-1, 33)
    return [TextSequence(input_ids=row[:-1], labels=row[1:]) for row in rows]


def tiny_config(folder: Path):
    os.chdir(folder)  # The checkpoint stores the path that it is given.
    RECIPE.Text.build = fixed_text
    config = small_config(".", steps=SAVED_AT + LATER_STEPS)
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
    config, options = tiny_config(folder), RUNS[name][0]
    at_save = train(config, options, until=SAVED_AT, checkpointer=checkpointer("saved", SAVED_AT))
    released.write_record(name, record_of(at_save, train(config, options)))
    if dist.get_rank() == 0:
        shutil.copytree("saved", FIXTURES / name / "checkpoint")


def resume(folder: Path, name: str) -> None:
    config, (options, bound) = tiny_config(folder), RUNS[name]
    config.checkpointer = checkpointer("checkpoint", SAVED_AT, load_only=True)
    at_save, at_end = train(config, options, until=SAVED_AT), train(config, options)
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
