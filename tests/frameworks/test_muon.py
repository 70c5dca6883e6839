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
    # A run that repeats one row has nearly equal updates at any momentum, which 4 bits would hide.
    exact = {**MUON, "wire": "float32"}
    low, high = (script(folder / str(m), {**exact, "momentum": m}) for m in (0.5, 0.9))
    assert not torch.equal(low, high)


@pytest.mark.parametrize("framework", RUNS)
def test_a_framework_takes_its_options_and_resumes_bitwise(launch, framework):
    launch(train_and_resume, framework)
