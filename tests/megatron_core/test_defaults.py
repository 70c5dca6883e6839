# SPDX-License-Identifier: Apache-2.0
"""The settings of a run without options, when it starts and when it resumes."""

import pytest
from forking import on_ranks
from recipes import as_release_0_7, recommending, settings
from small_gpt import EXPERTS, OVERLAP, Run, start

pytestmark = pytest.mark.gloo_only("tests/pytorch has the recipe on GPUs")
RECIPE = {"recipe": "recommended"}


def rule_of(run):
    shown = settings(run.optimizer.optimizer)
    return [shown[name] for name in ("damping", "ramp_steps", "delay", "overlap_backward")]


@on_ranks(2)
def test_the_default_is_damping_with_a_warm_up_except_for_a_run_of_release_0_7(tmp_path):
    start()
    assert rule_of(Run({})) == [8, 64, 0, False]
    assert rule_of(Run(RECIPE)) == [8, 64, 1, False]
    assert rule_of(Run({**RECIPE, "save_adamw_state": True}, ddp=OVERLAP)) == [8, 64, 0, True]
    with as_release_0_7():
        run = Run({"damping": 8}).train(2).save(tmp_path / "old")
    resumed = Run({}).load(tmp_path / "old")
    assert rule_of(resumed) == [8, 0, 0, False] and resumed.train(2).distance(run.train(2)) == 0


@on_ranks(2)
def test_a_run_keeps_the_recipe_that_it_was_saved_with(tmp_path):
    start()
    with recommending(ramp_steps=3):
        run = Run(RECIPE, ddp=OVERLAP, **EXPERTS).train(2).save(tmp_path / "run")
    resumed = Run(RECIPE, ddp=OVERLAP, **EXPERTS).load(tmp_path / "run")
    assert rule_of(resumed) == [8, 3, 1, True] and resumed.train(3).distance(run.train(3)) == 0
