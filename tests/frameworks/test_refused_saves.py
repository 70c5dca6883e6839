# SPDX-License-Identifier: Apache-2.0
"""A save that scape refuses changes no file, so a restart finds the last complete checkpoint."""

from contextlib import contextmanager
from datetime import timedelta
from unittest.mock import patch

import pytest
import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import transformers
import workload as w
from accelerate.utils import ProjectConfiguration
from forking import on_ranks
from lightning.pytorch.callbacks import Callback, OnExceptionCheckpoint
from scape._checkpoints import folder as folders
from scape.integrations.accelerate import Accelerator
from scape.integrations.trainer import Trainer
from scripts import training_arguments
from small_runs import SAVED, STEPS, Module, Regression, fit, own_row, rows

OVERLAP = {"overlap_backward": True}
APART = {"consolidate_checkpoints": False}
IN_STEP = "between a backward pass and step"


def contents(folder):
    dist.barrier()
    found = {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}
    dist.barrier()
    return found


@contextmanager
def refused(folder, problem, error=RuntimeError):
    before = contents(folder)
    with pytest.raises(error, match=f"^scape.*{problem}"):
        yield
    assert contents(folder) == before


@contextmanager
def full_disk_on_rank_1():
    def failing(*_):
        raise OSError("disk full")

    with patch.object(folders, "serialize", failing if dist.get_rank() == 1 else folders.serialize):
        yield


class Preempt(transformers.TrainerCallback):
    def on_substep_end(self, args, state, control, **_):
        control.should_training_stop = control.should_save = state.global_step == SAVED + 1


class Diverge(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, model, **_):
        if state.global_step == SAVED:
            model.layers[0].bias.data[0] = torch.nan


def trainer_of(folder, options, *callbacks):
    changes = {"max_steps": STEPS, "save_steps": SAVED, "logging_strategy": "no"}
    args = training_arguments(folder, gradient_accumulation_steps=2, save_total_limit=1, **changes)
    trainer = Trainer(
        Regression(), args, train_dataset=rows(), callbacks=[*callbacks], scape=options
    )
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


@on_ranks(2)
def test_trainer(tmp_path):
    run = tmp_path / "run"
    with pytest.raises(RuntimeError, match=IN_STEP):
        trainer_of(run, OVERLAP, Preempt()).train()
    scape.checkpoints._finish_saves()
    assert [path.name for path in run.iterdir()] == [f"checkpoint-{SAVED}"]
    before = contents(run)
    with full_disk_on_rank_1(), pytest.raises(OSError, match="^scape, rank 1: .*disk full"):
        trainer_of(run, OVERLAP).train(resume_from_checkpoint=True)
    assert contents(run).items() >= before.items()
    assert trainer_of(run, OVERLAP).train(resume_from_checkpoint=True).global_step == STEPS

    trainer = trainer_of(tmp_path / "diverged", {}, Diverge())
    with pytest.raises(scape.CheckpointError, match="got NaNs"):
        trainer.train()
    assert not [*(tmp_path / "diverged").iterdir()]


def prepared(project=None, **options):
    """Two models with an optimizer each, after one step."""
    accelerator = Accelerator(project_config=project, scape={"total_steps": STEPS, **options})
    pairs = [accelerator.prepare(m, w.adamw(m.parameters())) for m in (Regression(), Regression())]
    for model, optimizer in pairs:
        accelerator.backward(model(own_row())["loss"])
        optimizer.step()
        optimizer.zero_grad()
    return accelerator, *pairs[1]


@on_ranks(2)
def test_accelerate_and_torch_distributed_checkpoint(tmp_path):
    run = tmp_path / "run"
    project = ProjectConfiguration(str(run), automatic_checkpoint_naming=True, total_limit=1)
    accelerator, model, optimizer = prepared(project, rank_local="layers.2.bias", **OVERLAP)
    accelerator.save_state()
    accelerator.load_state()  # This waits for the files.
    dcp.save({"optimizer": optimizer.optimizer}, checkpoint_id=run / "dcp")

    accelerator.backward(model(own_row())["loss"])
    with refused(run, IN_STEP):
        accelerator.save_state()
    for name in "dcp", "new":
        with refused(run, IN_STEP):
            dcp.save({"optimizer": optimizer.optimizer}, checkpoint_id=run / name)
    optimizer.step()

    bias = model.layers[2].bias
    values = bias.data
    if dist.get_rank() == 1:
        bias.data = values.clone()
        bias.untyped_storage().resize_(0)
    with refused(run, "'layers.2.bias'.*storage was freed"):
        accelerator.save_state()
    bias.data = values

    accelerator.save_state()
    accelerator.load_state()
    assert [path.name for path in (run / "checkpoints").iterdir()] == ["checkpoint_1"]


@pytest.mark.parametrize("options", [{}, {"consolidate_checkpoints": True}], ids=str)
@on_ranks(2)
def test_a_save_on_the_main_process_alone(tmp_path, options):
    accelerator, *_ = prepared(**options)
    if accelerator.is_main_process:
        store = dist.distributed_c10d._get_default_store()
        timeout = store.timeout
        store.set_timeout(timedelta(seconds=0.05))
        with pytest.raises(RuntimeError, match="save on every rank"):
            accelerator.save_state(tmp_path / "state")
        store.set_timeout(timeout)
    assert not contents(tmp_path / "state")
    accelerator.save_state(tmp_path / "state")


@on_ranks(2)
def test_files_that_cannot_be_written(tmp_path):
    accelerator, model, _ = prepared()
    accelerator.save_state(tmp_path / "old")
    expected = w.flat(model.parameters())
    model.layers[0].bias.data.fill_(1)
    with full_disk_on_rank_1():
        for name in "old", "new":
            with pytest.raises(OSError, match="^scape, rank 1: .*disk full"):
                accelerator.save_state(tmp_path / name)
    accelerator.load_state(tmp_path / "old")
    assert torch.equal(w.flat(model.parameters()), expected)


class FailInAccumulation(Callback):
    def on_train_batch_start(self, trainer, module, batch, index):
        if index == 1:
            raise MemoryError


@on_ranks(2)
def test_lightning(tmp_path):
    run = tmp_path / "run"
    plain = {"callbacks": None, "enable_checkpointing": False}
    trainer = fit(tmp_path, APART, Module(), **plain)
    trainer.save_checkpoint(run / "last.ckpt")
    more = {"accumulate_grad_batches": 2, "max_epochs": STEPS, "default_root_dir": tmp_path}
    for options in APART, {}:  # Lightning resumes from the file that the callback would overwrite
        callbacks = [FailInAccumulation(), OnExceptionCheckpoint(run, "last")]
        with refused(run, IN_STEP):
            fit(tmp_path, {**OVERLAP, **options}, Module(), callbacks=callbacks, **more)
    before = contents(run)
    with full_disk_on_rank_1(), pytest.raises(OSError, match="^scape, rank 1: .*disk full"):
        trainer.save_checkpoint(run / "last.ckpt")
    assert contents(run).items() >= before.items()
