# SPDX-License-Identifier: Apache-2.0
"""overlap_backward keeps its overlap when a framework compiles the model."""

import pytest
import torch
import workload as w
from forking import on_ranks
from reference import no_warning
from scape.integrations.accelerate import Accelerator
from small_runs import STEPS, Module, Regression, fit, own_row, with_trainer
from torch._dynamo.utils import counters

OPTIONS = {**w.DENSE, "overlap_backward": True, "buckets": 2}


def trainer(folder):
    with_trainer(folder, OPTIONS, torch_compile=True, torch_compile_backend="aot_eager")


def accelerate(_):
    accelerator = Accelerator(dynamo_backend="aot_eager", scape={"total_steps": STEPS, **OPTIONS})
    model = Regression()
    model, optimizer = accelerator.prepare(model, w.adamw(model.parameters()))
    accelerator.backward(model(own_row())["loss"])
    optimizer.step()


def lightning(folder):
    fit(folder, OPTIONS, torch.compile(Module(), backend="aot_eager"))


@pytest.mark.slow
@pytest.mark.parametrize("script", [trainer, accelerate, lightning])
@on_ranks(2)
def test_the_graph_is_cut(tmp_path, script):
    with no_warning():
        script(tmp_path)
    assert counters["aot_autograd"]["total"] == 2  # one graph for each layer
