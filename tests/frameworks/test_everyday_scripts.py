# SPDX-License-Identifier: Apache-2.0
"""Scripts that watch the gradient norm, skip steps by it, or unfreeze a backbone."""

import warnings
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
import workload as w
from forking import on_ranks
from lightning.pytorch.callbacks import BackboneFinetuning, ModelCheckpoint
from reference import equal_on_all_ranks, flat, loss, mlp
from scape.integrations.accelerate import Accelerator
from test_lightning import Batches, Regression, fit
from torch.distributed.algorithms.join import Join
from torch.utils.data import DataLoader

DELAYED = {"damping": 8, "delay": 1}
OVERLAPPED = {**DELAYED, "overlap_backward": True}
OWN_DATA = {"use_distributed_sampler": False}
on_host = pytest.mark.gloo_only("tests/pytorch covers the norm and unfreezing on GPUs")


def epoch():
    return DataLoader([*Batches()], None)


def allow_skips():
    warnings.filterwarnings("ignore", "scape: .*skipped a step")
    warnings.filterwarnings("ignore", "scape: no parameter has a gradient")


@on_host
@pytest.mark.parametrize("options, to_none", [(DELAYED, True), (DELAYED, False)])
@on_ranks(2)
def test_accelerate_loses_one_step_per_spike(options, to_none):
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


def prepared(options, **arguments):
    accelerator, model = Accelerator(scape=options, **arguments), mlp()
    return accelerator, *accelerator.prepare(model, torch.optim.AdamW(model.parameters(), eps=1e-3))


@on_host
@pytest.mark.parametrize("options", [OVERLAPPED, DELAYED], ids=str)
@on_ranks(2)
def test_accelerate_has_a_norm_from_the_first_step(options):
    (accelerator, model, optimizer), norms = prepared({**options, "max_grad_norm": 9.0}), []
    for step in range(4):
        accelerator.backward(loss(model, step))
        norms.append(accelerator.clip_grad_norm_(model.parameters(), min(norms, default=9)).item())
        optimizer.step(), optimizer.zero_grad()
    optimizer.deliver()
    assert min(norms) > max(norms) / 2


@on_host
@on_ranks(2)
def test_accelerate_leaves_accumulation_to_micro_batches():
    def run(accumulation, block, steps_inside=False):
        accelerator, model, optimizer = prepared(
            OVERLAPPED, gradient_accumulation_steps=accumulation
        )
        for step in range(3):
            for i in optimizer.optimizer.micro_batches(8, [1, 3]):
                with accelerator.accumulate(model) if block else nullcontext():
                    accelerator.backward(loss(model, step, i))
                    steps_inside and (optimizer.step(), optimizer.zero_grad())
            steps_inside or (optimizer.step(), optimizer.zero_grad())
        optimizer.deliver()
        assert accelerator.gradient_accumulation_steps == accumulation
        return flat(model)

    warnings.filterwarnings("ignore", "scape: step.. came before the iterator")
    plain = run(1, False)
    for arguments in (3, False), (3, True), (3, True, True):
        assert torch.equal(run(*arguments), plain)


@on_ranks(2)
def test_accelerate_ends_a_join_with_equal_models():
    accelerator, model, optimizer = prepared(OVERLAPPED)
    model.teacher = torch.nn.Parameter(torch.zeros_like(model[0].bias), requires_grad=False)

    def epoch():
        for step in range(2 + dist.get_rank()):
            accelerator.backward(loss(model, step))
            optimizer.step(), optimizer.zero_grad()
            model.teacher.data.lerp_(model[0].bias.data, 0.1)

    with accelerator.join_uneven_inputs([model], even_batches=False):
        epoch()
    assert equal_on_all_ranks(model)
    for _ in range(2):
        join = Join([optimizer.optimizer], throw_on_early_termination=True)
        with pytest.raises(RuntimeError, match="exhausted"), join:
            epoch()
    optimizer.deliver()
    assert equal_on_all_ranks(model) and optimizer.optimizer.report()["step"] == 6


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


@on_host
@pytest.mark.parametrize("automatic", [True, False])
@on_ranks(2)
def test_lightning_loses_one_step_per_spike(tmp_path, automatic):
    allow_skips()
    options, module = {**DELAYED, "max_grad_norm": 1.0}, Skipping(automatic)
    fit(tmp_path, options, module, epoch(), max_epochs=3, gradient_clip_val=None, **OWN_DATA)
    assert module.skipped == [7, 17]


class WithBackbone(Regression):
    @property
    def backbone(self):
        return self.first

    def configure_optimizers(self):
        return torch.optim.AdamW(self.second.parameters(), eps=w.EPS)

    def on_train_start(self):
        # Lightning freezes the backbone again when it resumes, also under DDP.
        self.first.requires_grad_(self.current_epoch > 1)


@on_host
@on_ranks(2)
def test_backbone_finetuning_trains_and_resumes(tmp_path):
    def run(options, name, resume=None, **more):
        saver = ModelCheckpoint(tmp_path / name, "{epoch}", save_top_k=-1)
        callbacks = [BackboneFinetuning(unfreeze_backbone_at_epoch=1), saver]
        more.update(max_epochs=3, callbacks=callbacks, ckpt_path=resume, **OWN_DATA)
        return fit(tmp_path, options, WithBackbone(), epoch(), **more)[1]

    # DDP averages only the gradients that it was built for, so the reference is a dense run.
    start, dense = w.flat(WithBackbone().parameters()), run(w.DENSE, "dense")
    overlapped = run({**w.DENSE, "overlap_backward": True}, "overlapped")
    assert (dense - overlapped).abs().max() < 1e-6
    weights = run(OVERLAPPED, "first")
    backbone = slice(0, 64 * 65)
    moved, expected = (weights - start)[backbone], (dense - start)[backbone]
    assert torch.cosine_similarity(moved, expected, 0) > 0.5
    dist.barrier()
    for last in 0, 1:
        resumed = run(OVERLAPPED, f"from {last}", tmp_path / "first" / f"epoch={last}.ckpt")
        assert torch.equal(resumed, weights), last
    assert equal_on_all_ranks(weights)
