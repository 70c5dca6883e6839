# SPDX-License-Identifier: Apache-2.0
"""delay=1 under torchtitan."""

import pytest
import torch.distributed as dist
from titan_runs import SPARSE, Layout, checkpointer, distance, small_config, train

pytestmark = pytest.mark.slow
DELAYED = {**SPARSE, "delay": 1}


def restarts(folder, layout):
    """Step 1, which the checkpoint has in flight, is the first delayed one."""
    config = small_config(folder, layout, dist.get_world_size(), steps=4)
    whole, plain = train(config, DELAYED), train(config, SPARSE)
    assert whole.optimizer.report()["step"] == 3 and not whole.parted and distance(whole, plain) > 0
    train(config, DELAYED, until=2, checkpointer=checkpointer("run", 2))
    config.checkpointer = checkpointer("run", 2, load_only=True)
    assert distance(train(config, DELAYED), whole) == 0
    assert distance(train(config, {**SPARSE, "delay": 0}), plain) == 0


def test_restarts_with_and_without_the_delay(launch):
    launch(2, restarts, Layout())


@pytest.mark.gloo_only("GPUs have shorter cases, since they may be emulated")
@pytest.mark.parametrize("layout", [Layout(shard=2), Layout(pp=2)], ids=["fsdp", "pp"])
def test_so_does_a_split_model(launch, layout):
    launch(4, restarts, layout)


def damp(folder):
    config, damped = small_config(folder, Layout(), 2, steps=4), {"damping": 8, "delay": 1}
    with pytest.warns(UserWarning, match="the delay begins in step 1 without damping"):
        train(config, DELAYED, until=1)
    whole = train(config, damped)
    train(config, {**damped, "ramp_steps": 0}, until=2, checkpointer=checkpointer("run", 2))
    config.checkpointer = checkpointer("run", 2, load_only=True)
    assert distance(train(config, damped), whole) == 0 and not whole.parted


@pytest.mark.gloo_only("tests/pytorch has damping on GPUs")
def test_an_early_delay_needs_damping_which_alone_has_no_warm_up(launch):
    launch(2, damp)
