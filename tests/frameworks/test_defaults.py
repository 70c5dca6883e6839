# SPDX-License-Identifier: Apache-2.0
"""The settings of a run without options, when it starts and when it resumes."""

from unittest import mock

import pytest
import torch
import workload as w
from forking import on_ranks
from recipes import announcements, as_release_0_7, recommending, settings
from scape import SparseAdamW
from small_runs import RUNS

pytestmark = pytest.mark.gloo_only("tests/pytorch has the recipe on GPUs")


@pytest.fixture
def short_warm_up():
    """Overrides conftest's fixture, and so keeps the recipe as it is."""


def settings_under(framework, folder, options):
    made, convert = [], SparseAdamW.from_optimizer

    def keep(*args, **kwargs):
        made.append(convert(*args, **kwargs))
        return made[0]

    with mock.patch.object(SparseAdamW, "from_optimizer", keep):
        RUNS[framework][0](folder, options)
    shown = settings(made[0])
    return [shown[name] for name in ("damping", "ramp_steps", "delay", "overlap_backward")]


@pytest.mark.parametrize("framework", RUNS)
@on_ranks(2)
def test_the_recipe_is_the_default_unless_options_choose_a_rule(tmp_path, framework):
    delay = int(framework != "Accelerate")
    for i, (options, expected) in enumerate(
        [
            ({}, [8, 64, delay, False]),
            ({"density": 0.05}, [8, 64, delay, False]),
            ({"recipe": "recommended"}, [8, 64, 1, False]),
            ({"overlap_backward": True}, [8, 64, delay, True]),
            ({"recipe": "slow_links", "delay": 0}, [16, 64, 0, False]),
            ({"recipe": None}, [8, 64, 0, False]),
            ({"delay": 1}, [8, 64, 1, False]),
            ({"damping": 0}, [0, 3, 0, False]),
            ({"damping": 4}, [4, 0, 0, False]),
            (w.DENSE, [0, 0, 0, False]),
        ]
    ):
        with announcements() as said:
            assert settings_under(framework, tmp_path / str(i), options) == expected, options
        assert not said
    undamped = {"recipe": "recommended", "damping": 0}
    assert settings_under(framework, tmp_path / "undamped", undamped) == [0, 3, 0, False]


@pytest.mark.parametrize("framework", RUNS)
@on_ranks(2)
def test_a_run_keeps_the_recipe_that_it_was_saved_with(tmp_path, framework):
    script, file = RUNS[framework]
    for steps in 1, 3:  # The save is after the warm-up, and then inside it.
        with recommending(ramp_steps=steps, damping=4):
            whole = script(tmp_path / str(steps), {})
        assert torch.equal(
            script(tmp_path / f"again {steps}", {}, tmp_path / str(steps) / file), whole
        )


@pytest.mark.parametrize("framework", RUNS)
@on_ranks(2)
def test_an_undamped_run_keeps_the_warm_up_that_it_was_saved_with(tmp_path, framework):
    script, file = RUNS[framework]
    whole = script(tmp_path / "whole", {"ramp_steps": 2, "wire": "bfloat16"})
    undamped = {"damping": 0, "wire": "bfloat16"}
    assert torch.equal(script(tmp_path / "again", undamped, tmp_path / "whole" / file), whole)
    assert not torch.equal(script(tmp_path / "fresh", undamped), whole)


@pytest.mark.parametrize("framework", RUNS)
@on_ranks(2)
def test_a_run_of_release_0_7_keeps_its_default(tmp_path, framework):
    """Each run saves after 2 of 12 steps, inside the warm-up of a quarter."""
    script, file = RUNS[framework]
    with mock.patch("small_runs.STEPS", 12):
        with as_release_0_7():
            whole = script(tmp_path / "old", w.NO_RECIPE)
        assert torch.equal(script(tmp_path / "new", {}, tmp_path / "old" / file), whole)
        assert torch.equal(
            script(tmp_path / "same", {"damping": 0}, tmp_path / "old" / file), whole
        )
        assert not torch.equal(script(tmp_path / "fresh", {}), whole)
        if framework != "Accelerate":  # whose script always resumes after step 2
            later = tmp_path / "new" / file.replace("2", "4")
            assert torch.equal(script(tmp_path / "newer", {}, later), whole)
