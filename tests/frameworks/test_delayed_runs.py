# SPDX-License-Identifier: Apache-2.0
"""delay=1 under every framework."""

import warnings
from unittest.mock import patch

import machine
import pytest
import torch
import torch.distributed as dist
import workload as w
from forking import on_ranks
from lightning.pytorch.callbacks import ThroughputMonitor
from reference import equal_on_all_ranks, no_warning, one_warning
from safetensors.torch import load_file
from scape._step.sketch import Sketch
from scape.integrations.accelerate import Accelerator
from scripts import SCRIPTS
from small_runs import RUNS, STEPS, Module, Regression, fit, own_row, with_trainer

DELAY = {"delay": 1}
OVERLAP = {"overlap_backward": True, "buckets": 3}


def saved_weights(folder, framework):
    """Of the checkpoint after the last step."""
    if framework == "Lightning":
        return w.flat(torch.load(folder / f"step={STEPS}.ckpt", "cpu")["state_dict"].values())
    last = f"checkpoint-{STEPS}" if framework == "Trainer" else "checkpoints/checkpoint_1"
    saved = load_file(folder / last / "model.safetensors")
    return w.flat(saved[name] for name in Regression().state_dict())


@pytest.mark.parametrize("mode", [OVERLAP, pytest.param({}, marks=pytest.mark.slow)])
@pytest.mark.parametrize("framework", RUNS)
@on_ranks(2)
def test_a_resume_is_bitwise_and_the_last_checkpoint_is_complete(tmp_path, framework, mode):
    script, file = RUNS[framework]
    # 4 bits can round the effect of a short delay away.
    mode = {**mode, "ramp_steps": 1, "wire": "bfloat16"}
    plain, whole = script(tmp_path / "plain", mode), script(tmp_path / "whole", {**mode, **DELAY})
    assert not torch.equal(whole, plain) and equal_on_all_ranks(whole)
    assert torch.equal(
        script(tmp_path / "again", {**mode, **DELAY}, tmp_path / "whole" / file), whole
    )
    # A single delayed step has no old gradient, if it is delivered at the load or at the end.
    undelayed = {**mode, "delay": 0}
    assert torch.equal(script(tmp_path / "undelayed", undelayed, tmp_path / "whole" / file), plain)
    script(tmp_path / "last", {**mode, **DELAY, "delay_start": STEPS - 1})
    assert torch.equal(saved_weights(tmp_path / "last", framework), plain)


@pytest.mark.gloo_only("tests/pytorch has damping on GPUs")
@pytest.mark.parametrize("framework", RUNS)
@on_ranks(2)
def test_an_early_delay_needs_damping_which_alone_has_no_warm_up(tmp_path, framework):
    script, file = RUNS[framework]
    with pytest.warns(UserWarning, match="the delay begins in step 1 without damping"):
        script(tmp_path / "early", {**DELAY, "ramp_steps": 1})
    warnings.filterwarnings("error", "scape")
    damped = {**DELAY, **OVERLAP, "damping": 4}
    whole = script(tmp_path / "whole", damped)
    assert equal_on_all_ranks(whole)
    assert torch.equal(script(tmp_path / "no warm-up", {**damped, "ramp_steps": 0}), whole)
    assert torch.equal(script(tmp_path / "again", damped, tmp_path / "whole" / file), whole)


@pytest.mark.slow
@pytest.mark.gloo_only("tests/pytorch has overflows on GPUs")
@pytest.mark.parametrize("mode", [{}, OVERLAP])
@pytest.mark.parametrize("framework", SCRIPTS)
@on_ranks(2)
def test_norms_are_known_one_step_late_and_overflows_at_once(tmp_path, framework, mode):
    options = {**w.DENSE, **mode, **DELAY, "delay_start": 2}
    with patch.object(Sketch, "mean_norm", autospec=True, side_effect=Sketch.mean_norm) as waits:
        run = w.Run(tmp_path / "a", options, "fp16-scaler", overflow_at=w.SAVED_STEP - 1)
        SCRIPTS[framework](run)
    assert waits.call_count == 2
    assert run.scaler.get_scale() == 512 and equal_on_all_ranks(run.weights())
    assert run.norms[1] == run.norms[2] != run.norms[3] and 0 not in run.norms, run.norms
    repeated = [step for step in range(1, w.STEPS) if run.lrs[step] == run.lrs[step - 1]]
    assert repeated == ([] if framework == "Lightning" else [w.SAVED_STEP]), (repeated, run.norms)
    resumed = SCRIPTS[framework](w.Run(tmp_path / "b", options, "fp16-scaler", run.folder))
    assert torch.equal(resumed.weights(), run.weights()) and resumed.scaler.get_scale() == 512


@on_ranks(2)
def test_accelerate_warns_of_a_step_that_only_end_training_delivers():
    accelerator, model = Accelerator(scape={"ramp_steps": 0, **DELAY}), Regression()
    model, optimizer = accelerator.prepare(model, w.adamw(model.parameters()))
    before = w.flat(model.parameters())
    accelerator.backward(model(own_row())["loss"])
    optimizer.step()
    assert torch.equal(w.flat(model.parameters()), before)
    with patch.object(dist, "destroy_process_group"), pytest.warns(match="optimizer.deliver"):
        accelerator.end_training()
    assert not torch.equal(w.flat(model.parameters()), before)


@on_ranks(2)
def test_settings_that_synchronize_a_gpu_get_one_warning(tmp_path):
    def warns_of(setting):
        return one_warning(setting, "delay=1") if machine.on_gpu() else no_warning()

    recipe = {"damping": 8, **DELAY}
    with warns_of("torch_empty_cache_steps=1"):
        with_trainer(tmp_path / "often", recipe, torch_empty_cache_steps=1)
    with no_warning():
        with_trainer(tmp_path / "undelayed", {"damping": 8}, torch_empty_cache_steps=1)
    with warns_of("ThroughputMonitor"):
        monitor = ThroughputMonitor(len)
        fit(tmp_path / "monitored", recipe, Module(), callbacks=monitor, enable_checkpointing=False)


@pytest.mark.gpu_only
@pytest.mark.parametrize("framework", RUNS)
@on_ranks(2)
def test_by_default_a_step_does_not_synchronize_the_gpu(tmp_path, framework):
    with patch.object(torch.cuda, "synchronize", wraps=torch.cuda.synchronize) as synchronize:
        counts, forward = [], Regression.forward

        def counting(self, x):
            counts.append(synchronize.call_count)
            return forward(self, x)

        with patch.object(Regression, "forward", counting), no_warning():
            RUNS[framework][0](tmp_path, {"damping": 8, **DELAY})
    assert len(counts) == STEPS and counts[-1] == counts[-2] > 0
