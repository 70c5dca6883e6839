# SPDX-License-Identifier: Apache-2.0
"""One torchtitan job per replica, with a Lighthouse. Replicas come late, and are killed."""

import hashlib
import os
import signal
import sys
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from forking import Failure, Ranks
from manual_blocks import manual_blocks
from scape.integrations.torchtitan import Trainer
from test_settings import config_with
from titan_runs import EXACT, SPARSE, Layout, checkpointer, small_config, train

sys.path.append(str(Path(__file__).parents[1] / "torchft"))

from conftest import as_launched  # noqa: E402
from fleet import Lighthouse, until  # noqa: E402

STEPS, JOINS_AFTER, INTERVAL = 9, 2, 4


def config_of(folder, shard, microbatches, steps=STEPS):
    return small_config(folder, Layout(shard=shard), shard, steps, microbatches)


def watch(trainer, before_backward=lambda step: None):
    """Returns what each step has used, by its number. A step that is taken again replaces it."""
    engine, steps = trainer.engine, {}
    forward_backward = engine.forward_backward

    def watched(microbatch_groups, **arguments):
        step = engine.num_completed_steps + 1
        labels = b"".join(batch.labels.numpy().tobytes() for (batch,) in microbatch_groups)
        steps[step] = SimpleNamespace(
            data=hashlib.sha256(labels).hexdigest(),
            rates=[group["lr"] for each in engine.optim.optimizers for group in each.param_groups],
            tokens=engine.ntokens_seen,
            weights=torch.cat([p.to_local().detach().flatten() for p in engine.optim.parameters]),
        )
        before_backward(step)
        return forward_backward(microbatch_groups=microbatch_groups, **arguments)

    engine.forward_backward = watched
    return steps


def dense(folder, shard, microbatches):
    seen = []
    config = config_of(folder, shard, microbatches)
    train(config, prepare=lambda trainer: seen.append(watch(trainer)))
    return seen[0]


def member(folder, address, shard, microbatches, options, killed_in):
    """The ranks part into replicas. The first one starts alone, and is killed after the others have
    joined."""
    count, (replica, rank) = dist.get_world_size() // shard, divmod(dist.get_rank(), shard)
    dist.barrier()
    dist.destroy_process_group()
    dist.init_process_group("gloo", f"file://{folder}/replica-{replica}-{count}", None, shard, rank)
    os.environ["LOCAL_RANK"] = str(rank)
    seen = []

    def prepare(trainer):
        del trainer.should_continue_training  # train()'s
        membership = trainer.engine.member._membership

        def before_backward(step):
            if step == killed_in and replica == 0:
                assert membership.size == count
                os.kill(os.getpid(), signal.SIGKILL)
            if JOINS_AFTER <= step < killed_in and membership.size < count and replica == 0:
                (folder / "begun").touch()
                until(lambda: rank > 0 or membership._wants_change(), "a newcomer waits")
                time.sleep(count - 2)  # for the other one

        seen.append(watch(trainer, before_backward))
        until(lambda: replica == 0 or (folder / "begun").exists(), "the first one trains")

    config = config_of(folder / str(replica), shard, microbatches)
    config.debug.seed = replica  # of the first weights
    config.checkpointer = checkpointer(str(folder / "checkpoints"), INTERVAL)
    with mock.patch("warnings.filters", []):  # the loss of a shard is a warning
        run = train(config, {**options, "membership": {"lighthouse": address}}, prepare=prepare)
    return seen[0], run.weights, run.losses


def run_members(folder, replicas, shard, *arguments):
    with Lighthouse() as lighthouse:
        arguments = as_launched, member, folder, lighthouse.address, shard, *arguments
        return Ranks(folder)(replicas * shard, *arguments, may_fail=True)


def expect_same_inputs(steps, expected):
    for step, found in steps.items():
        wanted = expected[step]
        assert (found.data, found.rates, found.tokens) == (wanted.data, wanted.rates, wanted.tokens)


@pytest.mark.gloo_only("the replicas would need GPUs of their own")
@pytest.mark.parametrize(
    ("replicas", "shard", "microbatches", "options"),
    [
        pytest.param(2, 2, 3, EXACT, id="FSDP"),
        pytest.param(3, 1, 2, {**SPARSE, "delay": 1}, marks=pytest.mark.slow, id="one idles"),
    ],
)
def test_replicas_come_and_go(launch, tmp_path, replicas, shard, microbatches, options):
    expected = launch(shard, dense, shard, microbatches)
    killed_in = STEPS - 2
    answers = run_members(tmp_path, replicas, shard, microbatches, options, killed_in)
    assert all(isinstance(answer, Failure) for answer in answers[:shard]), answers
    assert not any(isinstance(answer, Failure) for answer in answers[shard:]), answers
    _, weights, _ = answers[-1]
    for rank, (steps, own, losses) in enumerate(answers[shard:]):
        assert JOINS_AFTER < min(steps) < killed_in and [*steps] == [*range(min(steps), STEPS + 1)]
        expect_same_inputs(steps, expected[rank % shard])
        assert all(torch.equal(own[name], weights[name]) for name in weights)
        assert 3 < losses[-1] < 7
        for step in range(min(steps), killed_in + 1) if options is EXACT else ():
            assert (steps[step].weights - expected[rank % shard][step].weights).abs().max() < 2e-6

    # The checkpoint of step 4 has all replicas' parts, and one alone goes on from it.
    folder = tmp_path / "checkpoints"
    assert {path.name for path in folder.iterdir()} == {"step-4", "step-8", "step-9"}
    for name in "step-8", "step-9":
        (folder / name / ".metadata").unlink()
    for rank, (steps, _, _) in enumerate(run_members(tmp_path, 1, shard, microbatches, options, 0)):
        assert [*steps] == [*range(INTERVAL + 1, STEPS + 1)]
        expect_same_inputs(steps, expected[rank])
        if options is EXACT:
            assert (steps[STEPS].weights - expected[rank][STEPS].weights).abs().max() < 2e-6


@pytest.mark.parametrize("membership", ["unused", {}, {"lighthouse": "unused", "state": []}])
def test_wrong_options(membership):
    with pytest.raises(TypeError, match="expected a dict of Membership's arguments"):
        config_with({}, membership=membership).build()


def test_the_pages_recipe_is_accepted():
    recipe, addition = manual_blocks("pytorch/torchtitan.md", "python")
    config = addition(**vars(recipe())).replica()
    with mock.patch("torchtitan.training_engine.TrainingEngine.__init__"):
        assert Trainer.engine_cls(replace(config))._options.arguments["save_mean_residual"]
