# SPDX-License-Identifier: Apache-2.0
"""With the default delay, a run ends with the weights that its callbacks have edited and saved."""

from collections import Counter

import lightning
import pytest
import torch
import transformers
import workload as w
from forking import on_ranks
from reference import equal_on_all_ranks, no_warning
from safetensors.torch import load_file
from scape.integrations.accelerate import Accelerator
from scape.integrations.trainer import Trainer
from scripts import training_arguments
from small_runs import Module, Regression, fit, own_row, rows

RECIPE = {"recipe": "recommended", "ramp_steps": 1}


def prune(model):
    model.layers[0].weight.data[:, ::2] = 0


def is_pruned(model):
    return not model.layers[0].weight[:, ::2].any()


class Prunes(transformers.TrainerCallback):
    def __init__(self, stop):
        self.stop, self.calls = stop, Counter()

    def on_optimizer_step(self, args, state, control, model, **_):
        self.calls["on_optimizer_step"] += 1
        prune(model)

    def on_step_end(self, args, state, control, **_):
        self.calls["on_step_end"] += 1
        control.should_training_stop |= state.global_step == self.stop


@pytest.mark.filterwarnings('ignore:scape. set "damping"')
@pytest.mark.parametrize("stop", [4, 6], ids=["early", "last"])
@on_ranks(2)
def test_trainer_runs_each_callback_once_and_saves_the_final_weights(tmp_path, stop):
    args = training_arguments(tmp_path, max_steps=6, save_steps=2, logging_strategy="no")
    callback = Prunes(stop)
    trainer = Trainer(Regression(), args, train_dataset=rows(), callbacks=[callback], scape=RECIPE)
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    assert callback.calls == {"on_optimizer_step": stop, "on_step_end": stop}
    assert is_pruned(trainer.model) and equal_on_all_ranks(trainer.model)
    (saved := Regression()).load_state_dict(
        load_file(tmp_path / f"checkpoint-{stop}/model.safetensors")
    )
    assert torch.equal(w.flat(saved.parameters()), w.flat(trainer.model.parameters()))


class StopsAndSaves(lightning.Callback):
    def on_train_epoch_end(self, trainer, module):
        trainer.should_stop = trainer.current_epoch == 1
        trainer.save_checkpoint(f"{trainer.default_root_dir}/last.ckpt")


def under_lightning(folder):
    module = Module()
    more = {"max_epochs": 3, "enable_checkpointing": False}
    trainer = fit(folder, RECIPE, module, callbacks=[StopsAndSaves()], **more)
    saved = torch.load(f"{trainer.default_root_dir}/last.ckpt", "cpu")["state_dict"]
    assert torch.equal(w.flat(saved.values()), w.flat(module.parameters()))


def under_accelerate(_):
    accelerator, model = Accelerator(scape=RECIPE), Regression()
    model, optimizer = accelerator.prepare(model, w.adamw(model.parameters()))
    with no_warning():
        for _ in range(3):
            accelerator.backward(1e6 * model(own_row())["loss"])
            optimizer.zero_grad()  # The script discards that batch.
            accelerator.backward(model(own_row())["loss"])
            assert max(p.grad.abs().max() for p in model.parameters()) < 10
            optimizer.step()
            optimizer.zero_grad()
        prune(model)
        other = w.flat(model.layers[2].parameters())
        optimizer.deliver()
    assert is_pruned(model) and not torch.equal(other, w.flat(model.layers[2].parameters()))
    assert equal_on_all_ranks(model)


@pytest.mark.parametrize("case", [under_lightning, under_accelerate])
def test_the_last_update_changes_nothing_that_was_saved_or_edited(launch, case):
    launch(case)
