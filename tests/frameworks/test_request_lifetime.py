# SPDX-License-Identifier: Apache-2.0
"""A clip limit ends with its gradients, and a warm-up's length with its run."""

import accelerate
import lightning
import machine
import pytest
import scape
import torch
import torch.distributed as dist
import transformers
import workload as w
from forking import on_ranks
from lightning.pytorch.callbacks import LearningRateFinder
from scape.integrations.accelerate import Accelerator
from scape.integrations.trainer import Trainer
from scripts import lightning_trainer, training_arguments
from torch import nn
from torch.utils.data import DataLoader

LIMITS = [0.01, 0.01, 1.0, 0.01, None, 1.0]
DROPPED = (1, 3)


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(32, 32)

    def forward(self, x):
        return {"loss": (self.layer(x) - x).square().mean()}


def batch(step):
    random = torch.Generator().manual_seed(2 * step + dist.get_rank())
    return torch.randn(4, 32, generator=random).to(machine.device())


def rows(count):
    return [{"x": x} for x in torch.randn(count, 32, generator=torch.Generator().manual_seed(0))]


@on_ranks(2)
def test_accelerate_forgets_the_limit_of_a_dropped_step():
    def run(accelerator, clear, plain_backward):
        model = Regression()
        wrapped, optimizer = accelerator.prepare(model, w.adamw(model.parameters()))
        norms = []
        for step, limit in enumerate(LIMITS):
            loss = wrapped(batch(step))["loss"]
            loss.backward() if plain_backward else accelerator.backward(loss)
            if limit is not None:
                norms.append(accelerator.clip_grad_norm_(model.parameters(), limit))
            if step not in DROPPED:
                optimizer.step()
            clear(model, optimizer)
        return w.flat(model.parameters()), torch.stack(norms)

    for clear in (
        lambda model, optimizer: optimizer.zero_grad(),
        lambda model, optimizer: model.zero_grad(),
        lambda model, optimizer: model.zero_grad(set_to_none=False),
    ):
        expected, norms = run(accelerate.Accelerator(), clear, False)
        for plain_backward in (False, True):
            weights, estimates = run(Accelerator(scape=w.DENSE), clear, plain_backward)
            assert (weights - expected).abs().max() <= 1e-6
            assert estimates.tolist() == pytest.approx(norms.tolist(), rel=0.1)


@on_ranks(2)
def test_a_limit_holds_as_long_as_its_gradients():
    accelerator, models = Accelerator(), [Regression().to(machine.device()) for _ in range(2)]
    optimizers = [scape.SparseAdamW(m.parameters(), max_grad_norm=2, **w.DENSE) for m in models]
    *_, first, second = accelerator.prepare(*models, *optimizers)
    for model in models:  # the second backward pass is not for the first optimizer
        accelerator.backward(model(batch(0))["loss"])
        accelerator.clip_grad_norm_(model.parameters(), 0.5)
    assert [o.max_grad_norm for o in optimizers] == [0.5, 0.5]
    first.step()
    assert [o.max_grad_norm for o in optimizers] == [2, 0.5]

    with pytest.warns(UserWarning, match="^scape: a backward pass adds to gradients"):
        accelerator.backward(models[1](batch(1))["loss"])
    assert optimizers[1].max_grad_norm == 0.5
    optimizers[1].max_grad_norm = 3
    second.zero_grad()
    assert optimizers[1].max_grad_norm == 3


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model, self.lr, self.densities = Regression(), 1e-3, []

    def training_step(self, batch):
        return self.model(**batch)["loss"]

    def on_train_start(self):
        self.densities = []

    def on_train_batch_end(self, *_):
        if hasattr(optimizer := self.trainer.optimizers[0], "report"):
            self.densities.append(optimizer.report()["density"])

    def configure_optimizers(self):
        return w.adamw(self.parameters())


class Dropping(Module):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, step):
        optimizer = self.optimizers()
        self.manual_backward(super().training_step(batch))
        if LIMITS[step] is not None:
            self.clip_gradients(optimizer, LIMITS[step])
        if step not in DROPPED:
            optimizer.step()
        optimizer.zero_grad()


def fit(folder, options, module, steps, **changes):
    common = {"max_epochs": 1, "accumulate_grad_batches": 1, "gradient_clip_val": None}
    trainer = lightning_trainer(folder, options, default_root_dir=folder, **common, **changes)
    trainer.fit(module, DataLoader(rows(4 * steps), 2))
    return module


@on_ranks(2)
def test_lightning_forgets_the_limit_of_a_dropped_step(tmp_path):
    ddp, dense = (fit(tmp_path, options, Dropping(), len(LIMITS)) for options in (None, w.DENSE))
    assert (w.flat(dense.parameters()) - w.flat(ddp.parameters())).abs().max() <= 1e-6


UNDAMPED = {"damping": 0}  # with a sparsity warm-up of three quarters of the run


def warm_up(densities):
    return densities.index(min(densities))


class Densities(transformers.TrainerCallback):
    def on_train_begin(self, *args, **kwargs):
        self.seen = []

    def on_step_end(self, args, state, control, optimizer, **kwargs):
        self.seen.append(optimizer.optimizer.report()["density"])


@on_ranks(2)
def test_the_warm_up_follows_trainers_search_for_a_batch_size(tmp_path):
    def run(options, batch_size, failing_call=0):
        calls, densities, model = iter(range(1000)), Densities(), Regression()

        def run_out_of_memory(module, inputs, output):
            if next(calls) >= failing_call and len(output) > 2:
                raise RuntimeError("CUDA out of memory.")

        model.layer.register_forward_hook(run_out_of_memory)
        changes = {"gradient_accumulation_steps": 1, "num_train_epochs": 1, "save_strategy": "no"}
        changes.update(per_device_train_batch_size=batch_size, auto_find_batch_size=True)
        args = training_arguments(tmp_path, logging_strategy="no", **changes)
        Trainer(model, args, train_dataset=rows(96), callbacks=[densities], scape=options).train()
        return densities.seen

    expected = run(UNDAMPED, 2)
    assert (len(expected), warm_up(expected)) == (24, 18)
    assert run(UNDAMPED, 4) == expected
    assert warm_up(run(UNDAMPED, 4, failing_call=2)) == 16  # the optimizer keeps its two steps
    assert warm_up(run({"ramp_steps": 9}, 4)) == 9
    assert warm_up(run({**UNDAMPED, "total_steps": 20}, 4)) == 15
    assert warm_up(run({"recipe": "recommended", "delay": 0}, 4)) == 1


@on_ranks(2)
def test_the_warm_up_follows_a_new_schedule_under_accelerate():
    accelerator, model = Accelerator(scape=UNDAMPED), Regression()
    optimizer = w.adamw(model.parameters())
    for steps in (8, 16):
        schedule = transformers.get_linear_schedule_with_warmup(optimizer, 0, 2 * steps)
        model, optimizer, _ = accelerator.prepare(model, optimizer, schedule)
    optimizer, densities = accelerator.prepare(optimizer), []
    for step in range(14):
        accelerator.backward(model(batch(step))["loss"])
        optimizer.step()
        densities.append(optimizer.optimizer.report()["density"])
    assert warm_up(densities) == 12


class Lengthen(lightning.Callback):
    def on_fit_start(self, trainer, module):
        trainer.fit_loop.max_epochs = 3


@on_ranks(2)
def test_the_warm_up_follows_lightnings_callbacks(tmp_path):
    assert warm_up(fit(tmp_path, UNDAMPED, Module(), 8, callbacks=Lengthen()).densities) == 18
    finder = LearningRateFinder(num_training_steps=8, early_stop_threshold=None, update_attr=False)
    assert warm_up(fit(tmp_path, UNDAMPED, Module(), 24, callbacks=finder).densities) == 18
