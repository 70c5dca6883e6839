# SPDX-License-Identifier: Apache-2.0
"""A user's training script for each framework, with DDP + AdamW or with scape."""

from __future__ import annotations

import logging

import accelerate
import lightning
import machine
import torch
import transformers
import workload as w
from accelerate.state import AcceleratorState
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import MixedPrecision
from scape.integrations.accelerate import Accelerator
from scape.integrations.lightning import ScapeStrategy
from scape.integrations.trainer import Trainer
from torch.utils.data import DataLoader

logging.getLogger("lightning.pytorch").setLevel(logging.WARNING)
transformers.logging.disable_progress_bar()


def add_scaler(accelerator, run):
    """Accelerate would make a GradScaler for GPUs only."""
    if run.variant == "fp16-scaler":
        accelerator.scaler = run.scaler = torch.amp.GradScaler(
            machine.device().type, init_scale=1024
        )
        accelerator.native_amp, accelerator.state._mixed_precision = True, "fp16"


def unwrapped(optimizer):
    return getattr(optimizer, "optimizer", optimizer)


def training_arguments(folder, arguments_class=transformers.TrainingArguments, **changes):
    arguments = {
        "use_cpu": not machine.on_gpu(),
        "num_train_epochs": w.STEPS // w.STEPS_PER_EPOCH,
        "per_device_train_batch_size": w.BATCH,
        "gradient_accumulation_steps": w.ACCUMULATION,
        "learning_rate": w.LR,
        "adam_epsilon": w.EPS,
        "warmup_steps": w.WARMUP,
        "weight_decay": w.WEIGHT_DECAY,
        "max_grad_norm": w.MAX_NORM,
        "logging_steps": 1,
        "save_steps": w.SAVED_STEP,
        "ddp_find_unused_parameters": False,
        "disable_tqdm": True,
    }
    return arguments_class(str(folder), **{**arguments, **changes})


class Recorder(transformers.TrainerCallback):
    def __init__(self, run):
        self.run = run

    def on_optimizer_step(self, args, state, control, optimizer, **kwargs):
        self.run.record_step(unwrapped(optimizer))

    def on_log(self, args, state, control, logs, **kwargs):
        if "grad_norm" in logs:
            self.run.norms.append(logs["grad_norm"])


def with_trainer(run, cls=Trainer, optimizers=(None, None), **changes):
    if run.variant == "fp16-scaler":  # Accelerate overlooks the steps that a fused AdamW skips
        changes["optim"] = "adamw_torch"
    args = training_arguments(run.folder, bf16=run.variant == "bf16-autocast", **changes)
    common = {"train_dataset": w.examples(), "callbacks": [Recorder(run)], "optimizers": optimizers}
    if run.scape is None:
        trainer = transformers.Trainer(run.model, args, **common)
    else:
        trainer = cls(run.model, args, **common, scape=run.scape)
    trainer.remove_callback(transformers.PrinterCallback)
    add_scaler(trainer.accelerator, run)
    trainer.train(run.resume and str(run.resume / f"checkpoint-{w.SAVED_STEP}"))
    run.trainer = trainer
    return run


def with_accelerate(run):
    AcceleratorState._reset_state(reset_partial_state=True)
    common = {
        "gradient_accumulation_steps": w.ACCUMULATION,
        "mixed_precision": "bf16" if run.variant == "bf16-autocast" else "no",
    }
    if run.scape is None:
        accelerator = accelerate.Accelerator(**common)
    else:
        accelerator = Accelerator(**common, scape=run.scape)
    add_scaler(accelerator, run)
    optimizer = w.adamw(run.model.parameters())
    scheduler = w.schedule(optimizer, stride=accelerator.num_processes)
    model, optimizer, loader, scheduler = accelerator.prepare(
        run.model, optimizer, DataLoader(w.examples(), w.BATCH), scheduler
    )
    if run.resume:
        accelerator.load_state(run.resume)
    for step in range(w.SAVED_STEP if run.resume else 0, w.STEPS, w.STEPS_PER_EPOCH):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch).loss)
                if accelerator.sync_gradients:
                    norm = accelerator.clip_grad_norm_(model.parameters(), w.MAX_NORM)
                optimizer.step()
                if accelerator.sync_gradients:
                    run.norms.append(norm.item())
                    run.record_step(optimizer.optimizer)
                scheduler.step()
                optimizer.zero_grad()
        if step + w.STEPS_PER_EPOCH == w.SAVED_STEP:
            accelerator.save_state(run.folder)
    accelerator.wait_for_everyone()
    return run


class Module(lightning.LightningModule):
    def __init__(self, run):
        super().__init__()
        self.run, self.model = run, run.model

    def training_step(self, batch):
        return self.model(**batch).loss

    def configure_optimizers(self):
        optimizer = w.adamw(self.parameters())
        return [optimizer], [{"scheduler": w.schedule(optimizer), "interval": "step"}]

    def on_before_optimizer_step(self, optimizer):
        if self.run.scape is None:
            self.norm = w.flat(p.grad for p in self.run.trained).double().norm()
        else:
            self.norm = self.trainer.strategy.gradient_norm(optimizer)

    def optimizer_step(self, epoch, batch_idx, optimizer, optimizer_closure):
        super().optimizer_step(epoch, batch_idx, optimizer, optimizer_closure)
        self.run.norms.append(self.norm.item())
        self.run.record_step(optimizer.optimizer)


def lightning_trainer(folder, scape, **changes):
    arguments = {
        "strategy": "ddp" if scape is None else ScapeStrategy(**scape),
        "accelerator": machine.device().type,
        "devices": 2,
        "max_epochs": w.STEPS // w.STEPS_PER_EPOCH,
        "accumulate_grad_batches": w.ACCUMULATION,
        "gradient_clip_val": w.MAX_NORM,
        "callbacks": ModelCheckpoint(
            folder, "saved", every_n_epochs=w.SAVED_STEP // w.STEPS_PER_EPOCH
        ),
        "logger": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
    }
    return lightning.Trainer(**{**arguments, **changes})


def with_lightning(run, module=Module, loader=None, **changes):
    if run.variant == "fp16-scaler":
        run.scaler = torch.amp.GradScaler(machine.device().type, init_scale=1024)
        changes["plugins"] = MixedPrecision("16-mixed", machine.device().type, run.scaler)
    elif run.variant.startswith("bf16"):
        changes["precision"] = "bf16-mixed" if run.variant == "bf16-autocast" else "bf16-true"
    run.trainer = lightning_trainer(run.folder, run.scape, **changes)
    run.trainer.fit(
        module(run),
        loader or DataLoader(w.examples(), w.BATCH),
        ckpt_path=run.resume and run.resume / "saved.ckpt",
    )
    return run


SCRIPTS = {"Trainer": with_trainer, "Accelerate": with_accelerate, "Lightning": with_lightning}
