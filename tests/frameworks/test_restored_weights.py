# SPDX-License-Identifier: Apache-2.0
"""With delay=1, a run ends with the best or averaged weights that its framework has restored."""

import copy

import lightning
import pytest
import torch
import transformers
import workload as w
from lightning.pytorch.callbacks import EMAWeightAveraging, StochasticWeightAveraging
from safetensors.torch import load_file
from scape import _frameworks
from scape.integrations.trainer import Trainer
from scripts import training_arguments
from small_runs import Module, Regression, fit, rows

DELAY = {"delay": 1, "ramp_steps": 1}
pytestmark = pytest.mark.gloo_only("tests/pytorch replaces weights on GPUs")


def same(model, other):
    return torch.equal(w.flat(model.parameters()), w.flat(other.parameters()))


class Stops(lightning.Callback):
    def __init__(self, best_epoch=0, restores=None):
        self.best_epoch, self.restores = best_epoch, restores

    def on_train_epoch_end(self, trainer, module):
        if trainer.current_epoch == self.best_epoch:
            self.best = copy.deepcopy(module.model)
        trainer.should_stop = trainer.current_epoch == 1
        if trainer.should_stop and self.restores == "at once":
            module.model.load_state_dict(self.best.state_dict())

    def on_train_end(self, trainer, module):
        if self.restores == "at the end":
            module.model.load_state_dict(self.best.state_dict())


def under_lightning(folder):
    def run(module, *callbacks):
        fit(folder, DELAY, module, callbacks=[*callbacks], max_epochs=3, enable_checkpointing=False)
        return module

    assert same(run(Module(), stop := Stops(0, "at once")), stop.best)
    assert same(run(Module(), stop := Stops(1, "at the end")), stop.best)
    average = EMAWeightAveraging(decay=0.9)
    assert same(run(Module(), average, Stops()), average._average_model)
    average, module = StochasticWeightAveraging(1e-2, 1), Module()
    module.model.layers.append(torch.nn.BatchNorm1d(32))
    assert same(run(module, average), average._average_model)


class Worsens(Trainer):
    def evaluate(self, *args, **kwargs):
        self.control.should_evaluate = False
        self.control.should_training_stop = self.state.global_step == 4
        return {"eval_loss": self.state.global_step}


def under_trainer(folder):
    changes = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "max_steps": 8}
    args = training_arguments(folder, load_best_model_at_end=True, **changes)
    trainer = Worsens(Regression(), args, train_dataset=rows(), eval_dataset=rows(), scape=DELAY)
    trainer.remove_callback(transformers.PrinterCallback)
    assert trainer.train().global_step == 4
    (best := Regression()).load_state_dict(load_file(folder / "checkpoint-2/model.safetensors"))
    assert (
        same(trainer.model, best)
        and not _frameworks.replica_of(trainer.optimizer.optimizer).in_flight
    )


@pytest.mark.parametrize("case", [under_lightning, under_trainer])
def test_the_step_in_flight_leaves_them_alone(launch, case):
    launch(case)
