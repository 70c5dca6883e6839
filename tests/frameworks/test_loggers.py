# SPDX-License-Identifier: Apache-2.0
"""Trainer and Lightning write scape's figures to TensorBoard."""

import pytest
import torch.distributed as dist
import transformers
from lightning.pytorch.loggers import TensorBoardLogger
from scape.integrations.trainer import Trainer
from scripts import lightning_trainer, training_arguments
from small_runs import Module, Regression, rows
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch.utils.data import DataLoader

pytestmark = pytest.mark.gloo_only("tests/pytorch has the report on GPUs")
FIGURES = (
    *("wait_ms", "total_wait_ms", "transfer_ms", "link_mbit_per_s", "late_rank", "late_ms"),
    *("bytes", "density"),
)


def expect_figures(folder, prefix, steps):
    if dist.get_rank() > 0:
        return
    (file,) = folder.rglob("events.out.*")
    events = EventAccumulator(str(file)).Reload()
    figures = {name: events.Scalars(f"{prefix}scape/{name}") for name in FIGURES}
    assert all([point.step for point in points] == steps for points in figures.values())
    assert all(point.value > 0 for point in figures["wait_ms"] + figures["bytes"])


def under_trainer(folder):
    changes = {"max_steps": 4, "logging_steps": 2, "save_strategy": "no"}
    args = training_arguments(folder, report_to="tensorboard", **changes)
    trainer = Trainer(Regression(), args, train_dataset=rows())
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    expect_figures(folder, "train/", [2, 4])


def under_lightning(folder):
    changes = {"max_steps": 4, "log_every_n_steps": 2, "accumulate_grad_batches": 1}
    trainer = lightning_trainer(folder, {}, logger=TensorBoardLogger(folder), **changes)
    trainer.fit(Module(), DataLoader(rows()))
    expect_figures(folder, "", [1, 3])


@pytest.mark.parametrize("script", [under_trainer, under_lightning])
def test_tensorboard_has_the_waits_and_the_bytes(launch, script):
    launch(script)
