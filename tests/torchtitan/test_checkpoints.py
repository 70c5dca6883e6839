# SPDX-License-Identifier: Apache-2.0
"""Restarts through torchtitan's checkpointer: from and to AdamW, and with other ranks."""

from dataclasses import replace

import pytest
import torch
import torch.distributed as dist
from saved_jobs import by_tensor, expect_equal, expect_one_residual
from scape.integrations.torchtitan import Trainer
from titan_runs import EXACT, SPARSE, Layout, checkpointer, distance, small_config, train, whole
from torch.distributed.checkpoint import FileSystemReader

pytestmark = pytest.mark.slow
long = pytest.mark.gloo_only("GPUs have shorter cases, since they may be emulated")


def kinds_of_entries(path):
    keys = FileSystemReader(path).read_metadata().state_dict_metadata
    return {key.split(".")[1] for key in keys if key.startswith("optimizer.")}


def switch_twice(folder, layout):
    """AdamW, scape, AdamW and scape take two steps each, in one folder."""
    config = small_config(folder, layout, dist.get_world_size(), steps=8)
    dense = train(config)
    config.checkpointer = checkpointer("run", 2)
    for until, options, kinds in (
        (2, None, {"state"}),
        (4, {**EXACT, "save_adamw_state": True}, {"state", "scape"}),
        (6, None, {"state"}),
        (8, EXACT, {"scape"}),
    ):
        run = train(config, options, until=until)
        assert run.losses == pytest.approx(dense.losses[until - 2 : until], rel=1e-5)
        assert kinds_of_entries(folder / "run" / f"step-{until}") == {"param_groups", *kinds}
    assert distance(run, dense) < 1e-5


def test_from_and_to_adamw(launch):
    launch(2, switch_twice, Layout())


@long
@pytest.mark.parametrize("layout", [Layout(tp=2), Layout(pp=2)], ids=["tp", "pp"])
def test_a_split_model_from_and_to_adamw(launch, layout):
    launch(2 * layout.ranks, switch_twice, layout)


def moments(run):
    saved = run.optimizer.adamw_state_dict()
    return {
        name: {key: whole(value) for key, value in saved["state"][i].items()}
        for group in saved["param_groups"]
        for name, i in zip(group["param_names"], group["params"])
    }


def continue_runs(folder, layout, until):
    """Returns the sparse run's moments before and after its steps."""
    config = small_config(folder, layout, dist.get_world_size())

    def run(name, options, until):
        # torchtitan's data loader refuses another number of ranks.
        saver = checkpointer(name, 2, exclude_from_loading=["dataloader"])
        return train(config, options, until=until, checkpointer=saver)

    assert distance(run("exact", EXACT, until), run("dense", None, until)) < 1e-5
    before = moments(run("sparse", SPARSE, until - 2)) if until > 2 else None
    sparse = run("sparse", SPARSE, until)
    assert len(sparse.losses) == 2 and sparse.parted == []
    return before, moments(sparse)


@long
@pytest.mark.parametrize(
    ("layout", "replicas"),
    [(Layout(), (2, 1, 3)), (Layout(shard=2), (2, 1)), (Layout(tp=2), (1, 2))],
    ids=["dp", "fsdp", "tp"],
)
def test_another_number_of_replicas(launch, layout, replicas):
    saved = None
    for i, count in enumerate(replicas):
        loaded, after = launch(count * layout.ranks, continue_runs, layout, 2 * (i + 1))[0]
        torch.testing.assert_close(loaded, saved, rtol=0, atol=0)
        saved = after


def with_the_mean(folder, layout, expected):
    """The first job saves twice, and every job loads the second checkpoint."""
    config = small_config(folder, layout, dist.get_world_size())
    config.checkpointer = checkpointer("run", 2, exclude_from_loading=["dataloader"])
    options = {**SPARSE, "save_mean_residual": True}
    if expected is None:
        own = by_tensor(train(config, options, until=4).optimizer)
    else:
        own = expected[dist.get_rank() % layout.ranks]
    loaded = train(config, options, until=4).optimizer
    expect_equal(by_tensor(loaded), own)
    expect_one_residual(loaded)
    return own


@long
@pytest.mark.parametrize(
    ("layout", "after"), [(Layout(), 3), (Layout(shard=2), 1)], ids=["dp", "fsdp"]
)
def test_the_residuals_mean(launch, layout, after):
    saved = launch(2 * layout.ranks, with_the_mean, layout, None)
    launch(after * layout.ranks, with_the_mean, layout, saved)


def split_anew(folder):
    both = {**SPARSE, "save_adamw_state": True}
    replicated, sharded = small_config(folder), small_config(folder, Layout(shard=2))
    saved = moments(train(replicated, both, until=2, checkpointer=checkpointer("both", 2)))
    with pytest.warns(UserWarning, match="only AdamW's state is loaded"):
        loaded = train(sharded, SPARSE, until=2, checkpointer=checkpointer("both", 2))
    torch.testing.assert_close(moments(loaded), saved, rtol=0, atol=0)
    train(replicated, SPARSE, until=2, checkpointer=checkpointer("own", 2))
    with pytest.raises(ValueError, match="split the model as it was saved"):
        train(sharded, SPARSE, checkpointer=checkpointer("own", 2))


@long
def test_another_split_needs_adamws_entries(launch):
    launch(2, split_anew)


def resume_in_other_ways(folder):
    config, both = small_config(folder), {**SPARSE, "save_adamw_state": True}
    plain = train(config, SPARSE)
    run = train(config, both, checkpointer=checkpointer("run", 3, async_mode="async"))
    resumed = train(config, SPARSE, checkpointer=checkpointer("run", 3, load_step=3))
    assert distance(run, plain) == distance(resumed, plain) == 0

    longer = replace(config.training, steps=16)
    options = {**SPARSE, "ramp_steps": 4, "overlap_backward": False}
    run = train(config, options, until=8, training=longer, checkpointer=checkpointer("run", 3))
    assert len(run.losses) == 2 and run.optimizer.report()["step"] == 7


@long
def test_async_saves_and_a_longer_run(launch):
    launch(2, resume_in_other_ways)


def make_seed(folder):
    config = small_config(folder, ranks=1)
    config.create_seed_checkpoint, config.checkpointer = True, checkpointer("seed", 1)
    config.debug.seed = 1
    trainer = Trainer.Config.from_config(config).build()
    trainer.engine.save_checkpoint(last_step=True)
    trainer.close()


def start_from_seed(folder):
    config = small_config(folder, steps=2)
    unseeded = train(config)
    config.checkpointer = checkpointer("seed", 1, load_only=True)
    exact = train(config, EXACT)
    assert distance(exact, train(config)) < 1e-5 < 0.1 < distance(exact, unseeded)


@long
def test_a_seed_checkpoint(launch):
    launch(1, make_seed)
    launch(2, start_from_seed)
