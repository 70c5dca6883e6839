# SPDX-License-Identifier: Apache-2.0
"""Trainer, Accelerate and Lightning train with SparseMuon, and resume it."""

import pytest
import scape
import torch
from small_runs import RUNS

OPTIONS = {"recipe": "recommended", "ramp_steps": 1}
MUON = {**OPTIONS, "optimizer_class": scape.SparseMuon, "momentum": 0.5}


def train_and_resume(folder, framework):
    script, file = RUNS[framework]
    whole = script(folder / "whole", MUON)
    assert torch.equal(script(folder / "resumed", MUON, folder / "whole" / file), whole)
    assert not torch.equal(script(folder / "other", {**MUON, "momentum": 0.9}), whole)


@pytest.mark.parametrize("framework", RUNS)
def test_a_framework_takes_its_options_and_resumes_bitwise(launch, framework):
    launch(train_and_resume, framework)
