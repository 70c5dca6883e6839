# SPDX-License-Identifier: Apache-2.0
"""From and to Megatron's Adam, and restarts with other numbers of ranks."""

import pytest
import torch
from forking import on_ranks
from megatron.core import parallel_state
from megatron.core.dist_checkpointing.strategies.fully_parallel import (
    FullyParallelLoadStrategyWrapper,
)
from megatron.core.dist_checkpointing.strategies.torch import TorchDistLoadShardedStrategy
from saved_jobs import by_tensor, expect_equal, expect_one_residual
from small_gpt import EXACT, EXPERTS, SPARSE, Run, start

pytestmark = pytest.mark.slow
long = pytest.mark.gloo_only("GPUs have shorter cases, since they may be emulated")
GATED = {"gated_linear_unit": True, "activation_func": torch.nn.functional.silu}
BOTH = {"save_adamw_state": True}


@long
@pytest.mark.parametrize(
    ("layout", "options"),
    [({"tp": 2}, GATED), ({"pp": 2, "ep": 2}, {**EXPERTS, "moe_layer_freq": [0, 1]})],
    ids=["tp", "stages and experts"],
)
@on_ranks(4)
def test_a_run_switches_from_adam_and_back(tmp_path, layout, options):
    start(**layout)
    dense = Run(**options).train(3).save(tmp_path / "adam").train(3)
    ours = Run({**EXACT, **BOTH}, seed=1, **options).load(tmp_path / "adam").train(3)
    assert ours.distance(dense) < 1e-5
    ours.save(tmp_path / "both")
    back = Run(seed=2, **options).load(tmp_path / "both").train(3)
    assert back.distance(dense.train(3)) < 1e-5
    assert (
        Run(EXACT, seed=3, **options).load(tmp_path / "both").train(3).distance(ours.train(3)) == 0
    )


def adams_state(run):
    """By the model's parameter: the moments and the master weights of Megatron's optimizer."""
    state = run.optimizer.optimizer.state
    masters = [p.main_param for p in run.parameters()]
    return [(state[p]["exp_avg"], state[p]["exp_avg_sq"], state[p]["step"], p) for p in masters]


@on_ranks(2)
def test_master_weights_and_the_distributed_optimizer_carry_over(tmp_path):
    start()
    dense = Run(bf16=True).train(3).save(tmp_path / "adam")
    Run({**SPARSE, **BOTH}, bf16=True, seed=1).load(tmp_path / "adam").save(tmp_path / "both")
    back = Run(bf16=True, seed=2).load(tmp_path / "both")
    torch.testing.assert_close(adams_state(back), adams_state(dense), rtol=0, atol=0)

    sharded = {"use_distributed_optimizer": True}
    for kind in ("fully_reshardable", "dp_reshardable"):
        Run(bf16=True, ddp=sharded, adam=sharded).train(3).save(
            tmp_path / kind, distrib_optim_sharding_type=kind
        )
    ours = Run({**SPARSE, **BOTH}, bf16=True, seed=1)
    with pytest.raises(ValueError, match="fully_reshardable"):
        ours.load(tmp_path / "dp_reshardable")
    ours.load(tmp_path / "fully_reshardable").save(tmp_path / "converted")
    back = Run(bf16=True, seed=2).load(tmp_path / "converted")
    torch.testing.assert_close(adams_state(back), adams_state(dense))


def lengths():
    start()
    run = Run(SPARSE)
    states = (run.train(1).optimizer.sharded_state_dict({})["scape"] for _ in range(12))
    return {tuple(part.global_shape for part in state.values()) for state in states}


@long
def test_all_saves_have_one_structure(ranks):
    """Which --ckpt-assume-constant-structure relies on."""
    assert [*map(len, ranks(2, lengths))] == [1, 1]


def optimizers_of(run):
    return [o for o in (run.optimizer.optimizer, run.optimizer.experts) if o is not None]


def moments(run):
    return [optimizer.adamw_state_dict()["state"] for optimizer in optimizers_of(run)]


def before_restart(folder, layout, options, scape):
    start(**layout)
    return moments(Run(scape, **options).train(7).save(folder))


def after_restart(folder, layout, options):
    start(**layout)
    replicas = parallel_state.get_data_parallel_group()
    strategy = FullyParallelLoadStrategyWrapper(TorchDistLoadShardedStrategy(), replicas)
    run = Run(SPARSE, seed=1, **options).load(folder, sharded_strategy=strategy)
    loaded = moments(run)
    assert run.train(3).copies_are_equal() and run.optimizer.optimizer.report()["step"] == 9
    return loaded


@long
@pytest.mark.parametrize(
    ("layout", "options", "before", "after", "old_rank"),
    [
        ({}, {}, 2, 3, [0, 0, 0]),
        ({"tp": 2}, {}, 4, 2, [0, 1]),
        ({"pp": 2}, {}, 2, 4, [0, 0, 1, 1]),
        ({"ep": 2}, EXPERTS, 4, 2, [0, 1]),
    ],
    ids=["replicas", "tp", "pp", "experts"],
)
def test_a_restart_with_other_replicas(ranks, tmp_path, layout, options, before, after, old_rank):
    saved = ranks(before, before_restart, tmp_path / "saved", layout, options, SPARSE)
    loaded = ranks(after, after_restart, tmp_path / "saved", layout, options)
    torch.testing.assert_close(loaded, [saved[rank] for rank in old_rank], rtol=0, atol=0)


def load_the_mean(folder, options, scape, expected):
    run = Run({**SPARSE, **scape}, seed=1, **options).load(folder, strict="raise_all")
    for optimizer, state in zip(optimizers_of(run), expected):
        expect_equal(by_tensor(optimizer), state)
        expect_one_residual(optimizer)
    assert run.train(2).copies_are_equal()


def save_the_mean(folder, layout, options, scape):
    start(**layout)
    run = Run({**SPARSE, **scape, "save_mean_residual": True}, **options)
    run.train(4).save(folder / "earlier").train(2).save(folder / "mean")
    expected = [*map(by_tensor, optimizers_of(run))]
    load_the_mean(folder / "mean", options, scape, expected)
    return expected


def restart_from_the_mean(folder, layout, options, saved):
    start(**layout)
    load_the_mean(folder / "mean", options, {}, saved[torch.distributed.get_rank() % 2])


@long
@pytest.mark.parametrize(
    ("layout", "options", "scape", "after"),
    [({}, {}, {"ranks_per_node": 2}, 3), ({"ep": 2}, EXPERTS, {}, 6)],
    ids=["nodes", "experts"],
)
def test_the_residuals_mean(ranks, tmp_path, layout, options, scape, after):
    saved = ranks(4, save_the_mean, tmp_path, layout, options, scape)
    ranks(after, restart_from_the_mean, tmp_path, layout, options, saved)


def split_otherwise(folder):
    start(pp=2)
    with pytest.raises(ValueError, match="Only the number of replicas may change"):
        Run(SPARSE).load(folder / "scape")
    with pytest.warns(UserWarning, match="loads Adam's moments"):
        run = Run(SPARSE, seed=1).load(folder / "both")
    assert all(entry["step"] == 7 for entry in moments(run)[0].values())
    assert run.train(2).copies_are_equal()


@long
def test_another_split_needs_adams_state(ranks, tmp_path):
    for name, scape in ("scape", SPARSE), ("both", {**SPARSE, **BOTH}):
        ranks(2, before_restart, tmp_path / name, {"tp": 2}, {}, scape)
    ranks(2, split_otherwise, tmp_path)
