# SPDX-License-Identifier: Apache-2.0
"""overlap_backward under every framework."""

import math
from unittest.mock import patch

import lightning
import machine
import pytest
import torch
import torch.distributed as dist
import transformers
import workload as w
from accelerate.utils import GradientAccumulationPlugin
from forking import on_ranks
from reference import are_freed, equal_on_all_ranks
from scape._step.gradient_queue import GradientQueue
from scape.integrations.accelerate import Accelerator
from scape.integrations.trainer import Trainer
from scripts import SCRIPTS, training_arguments
from small_runs import Module, Regression, fit, own_row, rows
from test_against_ddp import distance, relative_distance
from test_lightning import TwoOptimizers
from test_lightning import fit as fit_batches

OVERLAP = {"overlap_backward": True, "buckets": 3}
DENSE = {**w.DENSE, **OVERLAP}


def raises(message):
    return pytest.raises((RuntimeError, ValueError), match=f"^scape(, rank 0)?: .*{message}")


def sparse_options(framework):
    limit = {"max_grad_norm": w.MAX_NORM} if framework == "Accelerate" else {}
    return {**OVERLAP, **w.NO_RECIPE, "residual_dtype": "bfloat16", **limit}


def true_norms(run):
    """Fills a list with the norm of each step's mean gradient."""
    sums, norms = {}, []
    for p in run.trained:
        p.register_hook(lambda g, p=p: sums.update({p: sums.get(p, 0) + g.float()}))

    def on_step():
        mean = w.flat(sums.pop(p) for p in run.trained) / dist.get_world_size()
        dist.all_reduce(mean)
        norms.append(mean.norm().item())

    run.on_step = on_step
    return norms


def compare(folder, framework):
    script, options = SCRIPTS[framework], sparse_options(framework)
    ddp = script(w.Run(folder / "ddp"))
    dense = script(w.Run(folder / "dense", DENSE))
    assert dense.lrs == ddp.lrs
    assert min(ddp.norms) > w.MAX_NORM
    assert dense.norms == pytest.approx(ddp.norms, rel=1e-5)

    sparse = script(w.Run(folder / "sparse", options))
    assert equal_on_all_ranks(sparse.weights()) and sparse.densities[-1] < 0.15
    resumed = w.Run(folder / "resumed", options, resume=sparse.folder)
    norms = true_norms(resumed)
    with patch.object(
        GradientQueue, "begin", autospec=True, side_effect=GradientQueue.begin
    ) as begin:
        script(resumed)
    assert [call.args[2] for call in begin.call_args_list] == [w.MAX_NORM] * len(norms)
    assert resumed.norms == pytest.approx(norms, rel=0.12)  # four standard errors
    assert distance(resumed, sparse) == 0
    return distance(dense, ddp)


@pytest.mark.parametrize(
    "framework",
    ["Accelerate", *(pytest.param(f, marks=pytest.mark.slow) for f in ("Trainer", "Lightning"))],
)
def test_weights_norms_and_resume(launch, record_property, framework):
    worst = max(launch(compare, framework))
    record_property(f"{framework}, overlap_backward", f"{worst:.1e} from DDP's weights")
    assert worst <= 1e-6


@pytest.mark.slow
@pytest.mark.parametrize(
    ("framework", "variant"),
    [("Trainer", "lora"), ("Accelerate", "bf16-autocast"), ("Lightning", "bf16-weights")],
)
@on_ranks(2)
def test_resume_with_reentrant_checkpointing(tmp_path, framework, variant):
    def run(name, **arguments):
        run = w.Run(tmp_path / name, sparse_options(framework), variant, **arguments)
        run.model.gradient_checkpointing_enable({"use_reentrant": True})
        return SCRIPTS[framework](run)

    first = run("first")
    assert equal_on_all_ranks(first.weights()) and all(map(math.isfinite, first.norms))
    assert distance(run("resumed", resume=first.folder), first) == 0


@pytest.mark.slow
@pytest.mark.parametrize("framework", SCRIPTS)
@on_ranks(2)
def test_float16_overflow_skips_the_step_on_all_ranks(tmp_path, framework):
    runs = {"ddp": None, "dense": DENSE, "sparse": sparse_options(framework)}
    ddp, dense, sparse = (
        SCRIPTS[framework](w.Run(tmp_path / name, options, "fp16-scaler", overflow_at=3))
        for name, options in runs.items()
    )
    for run in (dense, sparse):
        assert run.scaler.get_scale() == ddp.scaler.get_scale() == 512
        assert run.lrs == ddp.lrs
        assert equal_on_all_ranks(run.weights())
        assert not math.isfinite(run.norms[3])
    assert sparse.norms[0] == pytest.approx(ddp.norms[0], rel=0.12)
    assert dense.norms[4:] == pytest.approx(ddp.norms[4:], rel=1e-2)
    assert relative_distance(dense, ddp) <= 0.01


def prepared(accelerator):
    model = Regression()
    return accelerator, *accelerator.prepare(model, w.adamw(model.parameters()))


@on_ranks(2)
def test_accumulation_and_refusals_under_accelerate(tmp_path):
    def backward():
        accelerator.backward(model(own_row())["loss"])

    plugin = GradientAccumulationPlugin(num_steps=2, sync_each_batch=True)
    accelerator, model, optimizer = prepared(
        Accelerator(gradient_accumulation_plugin=plugin, scape=DENSE)
    )
    with accelerator.accumulate(model):
        backward()
        with raises("only if accelerator.sync_gradients"):
            accelerator.clip_grad_norm_(model.parameters(), 1)
    with accelerator.accumulate(model):
        backward()
        optimizer.step()
    expected = w.flat(model.parameters())

    accelerator = Accelerator(gradient_accumulation_steps=2, scape=DENSE)
    _, model, optimizer = prepared(accelerator)
    with accelerator.no_sync(model):
        backward()
    with raises("not possible between a backward pass and step"):
        accelerator.save_state(tmp_path)
    backward()
    assert are_freed(model.parameters())
    with raises("clipping by value"):
        accelerator.clip_grad_value_(model.parameters(), 1)
    _, other, second = prepared(accelerator)
    accelerator.backward(other(own_row())["loss"])
    with raises("exactly the parameters of one"):
        accelerator.clip_grad_norm_([*model.parameters(), *other.parameters()], 1)
    optimizer.step(), second.step()
    assert torch.equal(w.flat(model.parameters()), expected)

    accelerator, model, optimizer = prepared(Accelerator(scape={**OVERLAP, "total_steps": 4}))
    backward()
    with pytest.warns(UserWarning, match="^scape: .*also pass max_grad_norm=0.5"):
        accelerator.clip_grad_norm_(model.parameters(), 0.5)
    optimizer.step()


class ReadsGradients(transformers.TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, model, **kwargs):
        self.largest = [p.grad.max() for p in model.parameters() if p.grad is not None]


@on_ranks(2)
def test_refusals_under_trainer(tmp_path):
    args, callbacks = training_arguments(tmp_path), [ReadsGradients()]
    trainer = Trainer(Regression(), args, train_dataset=rows(), callbacks=callbacks, scape=DENSE)
    with raises("on_pre_optimizer_step uses grad"):
        trainer.train()
    trainer.remove_callback(ReadsGradients)
    with raises(".*cannot be dropped"):
        trainer.train()
    trainer = Trainer(trainer.model, args, train_dataset=rows(), scape=DENSE)
    trainer.train()
    fresh = Trainer(Regression(), args, train_dataset=rows(), scape=DENSE)
    fresh.train()
    torch.testing.assert_close(*(w.flat(t.model.parameters()) for t in (trainer, fresh)))


class LogsNorms(Module):
    def on_before_optimizer_step(self, optimizer):
        self.log_dict(lightning.pytorch.utilities.grad_norm(self, 2))


class Zeroes(lightning.Callback):
    def on_after_backward(self, trainer, module):
        module.model.layers[0].bias.grad = None


@on_ranks(2)
def test_manual_optimization_and_refusals_under_lightning(tmp_path):
    with raises("on_before_optimizer_step .*uses grad"):
        fit(tmp_path, DENSE, LogsNorms())
    with raises("setting grad to None came between"):
        fit(tmp_path, DENSE, Module(), callbacks=Zeroes(), enable_checkpointing=False)

    module = Module()
    trainer = fit(tmp_path, DENSE, module)
    module.to(machine.device()).model(own_row())["loss"].backward()
    assert trainer.optimizers and all(p.grad is not None for p in module.parameters())

    ddp = {"strategy": "ddp_find_unused_parameters_true"}
    _, expected = fit_batches(tmp_path, None, TwoOptimizers(), gradient_clip_val=None, **ddp)
    _, weights = fit_batches(tmp_path, DENSE, TwoOptimizers(), gradient_clip_val=None)
    assert (weights - expected).abs().max() <= 1e-6
