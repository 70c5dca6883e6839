# SPDX-License-Identifier: Apache-2.0
"""With delay=1, a framework's last delivery keeps the mask that a callback applies."""

import lightning
import pytest
import transformers
from scape import _frameworks
from scape.integrations.trainer import Trainer
from scripts import training_arguments
from small_runs import STEPS, Module, Regression, fit, rows

DELAY = {"delay": 1, "ramp_steps": 1}
pytestmark = pytest.mark.gloo_only("tests/pytorch masks weights on GPUs")


def pruned(model):
    return model.layers[0].weight.data[:, ::2]


class Masks(transformers.TrainerCallback):
    def on_optimizer_step(self, *_, model, **__):
        pruned(model).zero_()


class Stops(transformers.TrainerCallback):
    def __init__(self, steps):
        self.left = steps

    def on_step_end(self, args, state, control, **_):
        self.left -= 1
        control.should_training_stop = self.left == 0


def under_trainer(folder):
    for steps, overlap in (STEPS, True), (STEPS - 1, False):
        args = training_arguments(folder, max_steps=STEPS, save_strategy="no")
        options, callbacks = {**DELAY, "overlap_backward": overlap}, [Masks(), Stops(steps)]
        trainer = Trainer(Regression(), args, None, rows(), callbacks=callbacks, scape=options)
        trainer.train()
        assert not pruned(trainer.model).any() and callbacks[1].left == 0
        assert not _frameworks.replica_of(trainer.optimizer.optimizer).in_flight


class MasksAndStops(lightning.Callback):
    def __init__(self, steps):
        self.steps = steps

    def on_train_batch_end(self, trainer, module, *_):
        pruned(module.model).zero_()
        trainer.should_stop = trainer.global_step == self.steps


def under_lightning(folder):
    for steps in STEPS, STEPS - 1:
        module, callback = Module(), MasksAndStops(steps)
        trainer = fit(folder, DELAY, module, callbacks=callback, enable_checkpointing=False)
        assert (
            not pruned(module.model).any()
            and not _frameworks.replica_of(trainer.optimizers[0]).in_flight
        )


@pytest.mark.parametrize("case", [under_trainer, under_lightning])
def test_the_final_weights_are_masked(launch, case):
    launch(case)
