# SPDX-License-Identifier: Apache-2.0
"""A SIGTERM to one rank makes all ranks save the same step and exit."""

import multiprocessing
import signal
import time

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from checkpointed import Job, are_equal, files_of, save_at, steps_in
from forking import on_ranks

SIGNALLED, LAST = 3, 8


def train_until_stopped(root, sites, options, skips=False, saves=()):
    """The last rank gets the signal before step SIGNALLED. Returns the count of steps."""
    job = Job(root, sites, **options)
    with pytest.raises(SystemExit, match="143"):
        for step in range(job.checkpoints.load(), LAST):
            if step == SIGNALLED and dist.get_rank() == len(sites) - 1:
                signal.raise_signal(signal.SIGTERM)
            if step == SIGNALLED and skips:
                next(job.model.parameters()).register_hook(lambda gradient: gradient * torch.nan)
            job.train(step, step + 1, saves)
            job.checkpoints.exit_if_stopped(step + 1)
    assert job.checkpoints.stop_requested
    assert set(job.checkpoints.whole_steps().values()) == {step + 1}
    return step + 1


def stopping_step(options, device_type):
    return SIGNALLED + 1 + options.get("delay", 1) + (device_type == "cuda")


@pytest.mark.parametrize(
    ("sites", "options"),
    [
        ("ab", {}),
        ("ab", {"delay": 0}),
        pytest.param("ab", {"overlap_backward": True}, marks=pytest.mark.slow),
        pytest.param("aabb", {"sharded": True}, marks=pytest.mark.slow),
        pytest.param("aabb", {"sharded": True, "delay": 0}, marks=pytest.mark.slow),
        pytest.param("aabb", {"ranks_per_node": 2}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_all_ranks_stop_at_one_step_and_lose_none(ranks, tmp_path, device_type, sites, options):
    stopped = ranks(len(sites), train_until_stopped, tmp_path / "stopped", sites, options)
    assert stopped == [stopping_step(options, device_type)] * len(sites)
    resumed = ranks(len(sites), save_at, tmp_path / "stopped", [LAST], sites, options)
    whole = ranks(len(sites), save_at, tmp_path / "whole", [LAST], sites, options)
    assert are_equal(resumed[0], whole[0])


def test_skipped_steps_carry_the_request_and_no_step_is_saved_twice(ranks, tmp_path, device_type):
    last = stopping_step({}, device_type)
    assert ranks(2, train_until_stopped, tmp_path, "ab", {}, True, [last]) == [last] * 2
    assert steps_in(tmp_path / "a") == [last] and len(files_of(tmp_path / "a", part=0)) == 1
    assert not (tmp_path / "a" / "superseded").exists()


@on_ranks(2)
def test_pipeline_stages_stop_together(tmp_path):
    own, _ = dist.new_subgroups(1)
    apart = Job(tmp_path, process_group=own, max_grad_norm=None)
    with pytest.raises(ValueError, match="pipeline_group"):
        apart.checkpoints.exit_if_stopped(0)
    job = Job(tmp_path, process_group=own, pipeline_group=dist.group.WORLD, delay=0)
    assert not job.checkpoints.stop_requested
    if dist.get_rank() == 1:
        signal.raise_signal(signal.SIGTERM)
    assert not job.checkpoints.stop_requested
    assert job.train(0, 1 + machine.on_gpu()).checkpoints.stop_requested


@pytest.mark.gloo_only("signals do not depend on the device")
@on_ranks(1)
def test_only_a_script_that_asks_gets_the_handler(tmp_path):
    job, seen = Job(tmp_path, delay=0).train(0, 1, [1]), []
    job.checkpoints.wait()
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    with pytest.raises(ValueError, match="add the optimizer"):
        scape.Checkpoints(tmp_path / "best", {"model": job.model}).exit_if_stopped(1)

    job.checkpoints.exit_if_stopped(1)
    context = multiprocessing.get_context("fork")
    started = context.Event()
    child = context.Process(target=lambda: (started.set(), time.sleep(60)))
    child.start()
    started.wait()
    child.terminate()
    child.join()
    assert child.exitcode == -signal.SIGTERM

    signal.signal(signal.SIGTERM, lambda *_: seen.append("the script's handler"))
    job.checkpoints.exit_if_stopped(1)
    signal.raise_signal(signal.SIGTERM)
    assert job.train(1, 2).checkpoints.stop_requested and seen == ["the script's handler"]
