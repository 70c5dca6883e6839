# SPDX-License-Identifier: Apache-2.0
"""Four steps of a small regression under each framework, with a checkpoint after every two."""

from unittest.mock import patch

import lightning
import machine
import torch
import torch.distributed as dist
import transformers
import workload as w
from accelerate.utils import ProjectConfiguration
from lightning.pytorch.callbacks import ModelCheckpoint
from scape.integrations.accelerate import Accelerator
from scape.integrations.trainer import Trainer
from scripts import lightning_trainer, training_arguments
from torch import nn
from torch.utils.data import DataLoader

STEPS, SAVED = 4, 2


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 32))

    def forward(self, x):
        return {"loss": (self.layers(x) - x).square().mean()}


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = Regression()

    def training_step(self, batch):
        return self.model(**batch)["loss"]

    def configure_optimizers(self):
        return w.adamw(self.parameters())


def rows():
    """For SAVED steps."""
    shape = SAVED * w.BATCH * dist.get_world_size(), 32
    return [{"x": x} for x in torch.randn(shape, generator=torch.Generator().manual_seed(0))]


def own_row():
    return rows()[dist.get_rank()]["x"].to(machine.device())


def with_trainer(folder, options, resume=None, keep=None, **changes):
    changes.update(max_steps=STEPS, save_steps=SAVED, save_total_limit=keep, logging_strategy="no")
    args = training_arguments(folder, gradient_accumulation_steps=1, **changes)
    trainer = Trainer(Regression(), args, train_dataset=rows(), scape=options)
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train(resume and str(resume.parent))
    dist.barrier()
    return w.flat(trainer.model.parameters())


def with_accelerate(folder, options, resume=None, keep=None, **changes):
    project = ProjectConfiguration(str(folder), None, True, keep, **changes)
    accelerator = Accelerator(project_config=project, scape={"total_steps": STEPS, **options})
    model = Regression()
    model, optimizer = accelerator.prepare(model, w.adamw(model.parameters()))
    if resume:
        accelerator.load_state(resume.parent)
    for step in range(SAVED if resume else 0, STEPS):
        accelerator.backward(model(own_row())["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if (step + 1) % SAVED == 0:
            accelerator.save_state()
    with patch.object(dist, "destroy_process_group"):
        accelerator.end_training()
    return w.flat(model.parameters())


def fit(folder, options, module, resume=None, **changes):
    changes = {"max_epochs": STEPS // SAVED, "accumulate_grad_batches": 1, **changes}
    trainer = lightning_trainer(folder, options, devices=dist.get_world_size(), **changes)
    trainer.fit(module, DataLoader(rows(), w.BATCH), ckpt_path=resume)
    dist.barrier()
    return trainer


def with_lightning(folder, options, resume=None, keep=None):
    module, saver = Module(), ModelCheckpoint(folder, "{step}", save_top_k=keep or -1)
    fit(folder, options, module, resume, callbacks=saver)
    return w.flat(module.parameters())


# Each script, with the file that has the optimizer's state after SAVED steps.
RUNS = {
    "Trainer": (with_trainer, f"checkpoint-{SAVED}/optimizer.pt"),
    "Accelerate": (with_accelerate, "checkpoints/checkpoint_0/optimizer.bin"),
    "Lightning": (with_lightning, f"step={SAVED}.ckpt"),
}
