# SPDX-License-Identifier: Apache-2.0
"""Scripts that watch the gradient norm, skip steps by it, or unfreeze a backbone."""

import warnings

import pytest
import torch
import torch.distributed as dist
import workload as w
from lightning.pytorch.callbacks import BackboneFinetuning, ModelCheckpoint
from reference import loss, mlp
from scape.integrations.accelerate import Accelerator
from test_lightning import Batches, Regression, fit
from torch.utils.data import DataLoader

DELAYED = {"damping": 8, "delay": 1}
RECOMMENDED = {**DELAYED, "overlap_backward": True}
OWN_DATA = {"use_distributed_sampler": False}
on_host = pytest.mark.gloo_only("tests/pytorch covers the norm and unfreezing on GPUs")


def epoch():
    return DataLoader([*Batches()], None)


def allow_skips():
    warnings.filterwarnings("ignore", "scape: .*(skipped a step|which was cleared)")
    warnings.filterwarnings("ignore", "scape: no parameter has a gradient")


def accelerate_skips(_, options, to_none):
    allow_skips()
    accelerator, model, skipped = Accelerator(scape={**options, "max_grad_norm": 1.0}), mlp(), []
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
    for step in range(24):
        accelerator.backward(loss(model, step) * (1000 if step in (5, 15) else 1))
        if (norm := accelerator.clip_grad_norm_(model.parameters(), 1.0).item()) > 1:
            skipped.append(step)
            assert norm > 100
        else:
            optimizer.step()
        model.zero_grad(to_none)
    optimizer.deliver()
    assert skipped == [7, 17]


@on_host
@pytest.mark.parametrize("options, to_none", [(RECOMMENDED, True), (DELAYED, False)])
def test_accelerate_loses_one_step_per_spike(launch, options, to_none):
    launch(accelerate_skips, options, to_none)


class Skipping(Regression):
    """Skips a step in either of Lightning's ways."""

    def __init__(self, automatic):
        super().__init__()
        self.automatic_optimization, self.steps, self.skipped = automatic, -1, []

    def training_step(self, batch):
        self.steps += 1
        value = super().training_step(batch) * (1000 if self.steps in (5, 15) else 1)
        if self.automatic_optimization:
            return value
        self.manual_backward(value)
        if not self.skips(optimizer := self.optimizers()):
            optimizer.step()
        return optimizer.zero_grad()

    def on_before_optimizer_step(self, optimizer):
        if self.automatic_optimization and self.skips(optimizer):
            optimizer.zero_grad()

    def skips(self, optimizer):
        if is_large := bool(self.trainer.strategy.gradient_norm(optimizer) > 2):
            self.skipped.append(self.steps)
        return is_large


def lightning_skips(folder, automatic):
    allow_skips()
    for options in RECOMMENDED, DELAYED:
        options, module = {**options, "max_grad_norm": 1.0}, Skipping(automatic)
        fit(folder, options, module, epoch(), max_epochs=3, gradient_clip_val=None, **OWN_DATA)
        assert module.skipped == [7, 17]


@on_host
@pytest.mark.parametrize("automatic", [True, False])
def test_lightning_loses_one_step_per_spike(launch, automatic):
    launch(lightning_skips, automatic)


class WithBackbone(Regression):
    @property
    def backbone(self):
        return self.first

    def configure_optimizers(self):
        return torch.optim.AdamW(self.second.parameters(), eps=w.EPS)

    def on_train_start(self):
        # Lightning freezes the backbone again when it resumes, also under DDP.
        self.first.requires_grad_(self.current_epoch > 1)


def backbone_finetuning(folder):
    def run(options, name, resume=None, **more):
        saver = ModelCheckpoint(folder / name, "{epoch}", save_top_k=-1)
        callbacks = [BackboneFinetuning(unfreeze_backbone_at_epoch=1), saver]
        more.update(max_epochs=3, callbacks=callbacks, ckpt_path=resume, **OWN_DATA)
        return fit(folder, options, WithBackbone(), epoch(), **more)[1]

    # DDP averages only the gradients that it was built for, so the reference is a dense run.
    start, dense = w.flat(WithBackbone().parameters()), run(w.DENSE, "dense")
    overlapped = run({**w.DENSE, "overlap_backward": True}, "overlapped")
    assert (dense - overlapped).abs().max() < 1e-6
    weights = run(RECOMMENDED, "first")
    backbone = slice(0, 64 * 65)
    moved, expected = (weights - start)[backbone], (dense - start)[backbone]
    assert torch.cosine_similarity(moved, expected, 0) > 0.5
    dist.barrier()
    for last in 0, 1:
        resumed = run(RECOMMENDED, f"from {last}", folder / "first" / f"epoch={last}.ckpt")
        assert torch.equal(resumed, weights), last
    return weights.tolist()


@on_host
def test_backbone_finetuning_trains_and_resumes(launch):
    first, second = launch(backbone_finetuning)
    assert first == second
