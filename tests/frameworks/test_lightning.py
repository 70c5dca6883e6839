# SPDX-License-Identifier: Apache-2.0
"""What is particular to Lightning."""

from __future__ import annotations

import pytest
import scape
import torch
import torch.distributed as dist
import workload as w
from forking import on_ranks
from lightning import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from reference import equal_on_all_ranks
from scripts import lightning_trainer


class Regression(LightningModule):
    def __init__(self, optimizer=torch.optim.AdamW):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second = torch.nn.Linear(64, 64), torch.nn.Linear(64, 64)
        self.optimizer = optimizer

    def training_step(self, batch):
        return self.second(self.first(batch)).square().mean()

    def test_step(self, batch):
        self.log("loss", Regression.training_step(self, batch), batch_size=1, sync_dist=True)

    def configure_optimizers(self):
        return self.optimizer(self.parameters())


class TwoOptimizers(Regression):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch):
        for optimizer in self.optimizers():
            with self.toggled_optimizer(optimizer):
                optimizer.zero_grad()
                self.manual_backward(super().training_step(batch))
                self.clip_gradients(optimizer, 0.01)
                optimizer.step()

    def configure_optimizers(self):
        parts = (self.first, self.second)
        return [torch.optim.AdamW(part.parameters(), eps=w.EPS) for part in parts]


class Batches:
    """A stateful loader."""

    def __init__(self):
        self.position = 0

    def __len__(self):
        return 8

    def __iter__(self):
        while self.position < len(self):
            self.position += 1
            seed = torch.Generator().manual_seed(2 * self.position + dist.get_rank())
            yield torch.randn(4, 64, generator=seed)
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def fit(folder, options, module, loader=None, ckpt_path=None, **changes):
    changes = {"max_epochs": 1, "accumulate_grad_batches": 1, **changes}
    trainer = lightning_trainer(folder, options, **changes)
    trainer.fit(module, loader or Batches(), ckpt_path=ckpt_path)
    return trainer, w.flat(module.parameters())


@on_ranks(2)
def test_manual_optimization_with_two_optimizers(tmp_path):
    ddp = {"strategy": "ddp_find_unused_parameters_true"}
    _, expected = fit(tmp_path, None, TwoOptimizers(), gradient_clip_val=None, **ddp)
    _, weights = fit(tmp_path, w.DENSE, TwoOptimizers(), gradient_clip_val=None)
    assert (weights - expected).abs().max() <= 1e-6


@on_ranks(2)
def test_stateful_loader_resumes_within_an_epoch(tmp_path):
    saver = ModelCheckpoint(tmp_path, "saved", every_n_train_steps=5)
    trainer, expected = fit(tmp_path, {}, Regression(), callbacks=saver)
    _, weights = fit(tmp_path, {}, Regression(), ckpt_path=tmp_path / "saved.ckpt")
    assert torch.equal(weights, expected)

    trainer.save_checkpoint(tmp_path / "after.ckpt")
    assert trainer.test(trainer.lightning_module, Batches(), verbose=False)[0]["loss"] > 0
    trainer.fit_loop.max_epochs = 2
    trainer.fit(trainer.lightning_module, Batches(), ckpt_path=tmp_path / "after.ckpt")
    assert trainer.optimizers[0].report()["step"] == 15


@on_ranks(2)
def test_own_optimizer(tmp_path):
    module = Regression(lambda parameters: scape.SparseAdamS(parameters, ramp_steps=2))
    trainer, weights = fit(tmp_path, {}, module, precision="bf16-mixed")
    assert trainer.optimizers[0].gradient_norm() > 0
    assert equal_on_all_ranks(weights)


@pytest.mark.gloo_only("tests/pytorch has damping on GPUs")
@on_ranks(2)
def test_a_run_of_unknown_length_is_damped_unless_a_group_opts_out(tmp_path):
    def weights(options, **group):
        module = Regression(lambda parameters: torch.optim.AdamW([{"params": parameters, **group}]))
        return fit(tmp_path, options, module, iter(Batches()))[1]

    damped = weights({"damping": 8, "ramp_steps": 1})
    assert torch.equal(weights({"recipe": None}), damped)
    assert not torch.equal(weights({"recipe": None}, damping=0), damped)
    assert torch.equal(weights({}), weights({"damping": 8, "ramp_steps": 1, "delay": 1}))


class ClipsItself(Regression):
    def configure_gradient_clipping(self, optimizer, **_):
        torch.nn.utils.clip_grad_norm_(self.parameters(), 0.01)


@on_ranks(2)
def test_refusals(tmp_path):
    with pytest.raises(TypeError, match="^scape: the optimizer is SGD"):
        fit(tmp_path, {}, Regression(torch.optim.SGD))
    with pytest.raises(TypeError, match="^scape: 'ddp_comm_hook' is not one of the options"):
        fit(tmp_path, {"ddp_comm_hook": print}, Regression())
    with pytest.raises(ValueError, match="^scape: clipping by value"):
        fit(tmp_path, {}, Regression(), gradient_clip_algorithm="value")
    with pytest.raises(ValueError, match="^scape: .*max_steps"):
        fit(tmp_path, {"damping": 0}, Regression(), iter(Batches()))
    with pytest.raises(RuntimeError, match="^scape: clip_grad_norm_ has clipped this rank's own"):
        fit(tmp_path, {}, ClipsItself())
