# SPDX-License-Identifier: Apache-2.0
"""The settings of a run without options, when it starts and when it resumes."""

import pytest
from recipes import as_release_0_7, recommending, settings
from titan_runs import checkpointer, distance, small_config, train

pytestmark = pytest.mark.gloo_only("tests/pytorch has the recipe on GPUs")


def rule_of(run):
    shown = settings(run.optimizer)
    return [shown[name] for name in ("damping", "ramp_steps", "delay", "overlap_backward")]


def resumed_without_options(config, options, saving):
    """Saves after the first step, which is inside the warm-up."""
    with saving:
        whole = train(config, options)
        train(config, options, until=1, checkpointer=checkpointer("run", 1))
    resumed = train(config, {}, checkpointer=checkpointer("run", 1, load_only=True))
    assert distance(resumed, whole) == 0 and len(resumed.losses) == config.training.steps - 1
    return resumed


def defaults(folder):
    config = small_config(folder, steps=5)
    assert rule_of(train(config, {}, until=1)) == [8, 64, 1, True]
    assert rule_of(train(config, {"save_adamw_state": True}, until=1)) == [8, 64, 0, True]
    resumed = resumed_without_options(config, {}, recommending(ramp_steps=3))
    assert rule_of(resumed) == [8, 3, 1, True]


def test_the_recipe_is_the_default_and_a_resumed_run_keeps_it(launch):
    launch(2, defaults)


def earlier_default(folder):
    config = small_config(folder, steps=8)
    resumed = resumed_without_options(config, {"ramp_steps": 2}, as_release_0_7())
    assert rule_of(resumed) == [0, 2, 0, True]


def test_a_run_of_release_0_7_keeps_its_default(launch):
    launch(2, earlier_default)
