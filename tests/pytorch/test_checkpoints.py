# SPDX-License-Identifier: Apache-2.0
"""scape.Checkpoints on healthy disks. test_checkpoint_faults.py has the others."""

import random
import shutil
import threading
from statistics import mean
from types import SimpleNamespace
from unittest import mock

import machine
import pytest
import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from checkpointed import Job, are_equal, files_of, save_at, steps_in
from scape._checkpoints import sites as sites_module
from scape._checkpoints import throttle as throttle_module
from scape._checkpoints.throttle import Throttle
from scape._comm.yielding_stream import LARGEST_WINDOW, LEAST_WINDOW, QUEUE_SECONDS, Window

on_cpus = pytest.mark.gloo_only("the files do not depend on the device")


def resume_and_compare(root, sites, options):
    saving = Job(root, sites, **options)
    assert saving.checkpoints.load() == 0
    saving.train(0, 6, saves=(2, 4)).checkpoints.wait()
    resumed = Job(root, sites, **options)
    assert resumed.checkpoints.load() == 4
    assert resumed.train(4, 6).own == saving.own
    weights = saving.final_weights()
    assert are_equal(resumed.final_weights(), weights)
    assert are_equal(Job(root, sites, **options).train(0, 6).final_weights(), weights)
    assert not resumed.messages
    resumed.checkpoints.wait()


@pytest.mark.parametrize(
    ("sites", "options"),
    [
        ("ab", {}),
        ("aa", {"delay": 0}),
        pytest.param("aabb", {"ranks_per_node": 2}, marks=pytest.mark.slow),
        pytest.param("aabb", {"sharded": True}, marks=machine.fsdp2_averages),
        pytest.param("abc", {"overlap_backward": True, "buckets": 2}, marks=pytest.mark.slow),
    ],
    ids=["two sites", "one folder", "nodes", "fsdp2", "three sites"],
)
def test_saving_and_resuming_change_no_bit(ranks, tmp_path, sites, options):
    ranks(len(sites), resume_and_compare, tmp_path, sites, options)
    names = [
        sorted(file.name for file in (tmp_path / site).iterdir() if file.is_file())
        for site in sites
    ]
    assert all(each == names[0] for each in names) and len(files_of(tmp_path / "a")) == len(
        names[0]
    )


def moments_after(root, sites, step):
    job = Job(root, sites)
    assert job.checkpoints.load() == step
    weights = job.final_weights()
    job.checkpoints.wait()
    state = job.optimizer.adamw_state_dict()["state"]
    return {**weights, **{(i, name): state[i][name] for i in state for name in state[i]}}


@pytest.mark.parametrize("sites", ["b", "ab", "cbb"])
@on_cpus
def test_one_site_is_enough_for_any_number_of_ranks(ranks, tmp_path, sites):
    ranks(2, save_at, tmp_path, [4])
    expected = ranks(2, moments_after, tmp_path, "ab", 4)[0]
    shutil.rmtree(tmp_path / "a")
    assert all(are_equal(x, expected) for x in ranks(len(sites), moments_after, tmp_path, sites, 4))
    assert all(len(files_of(tmp_path / s)) == len(files_of(tmp_path / "b")) for s in sites)


def train_on(root, sites, options):
    job = Job(root, sites, **options)
    assert job.checkpoints.load() == 4
    weights = job.final_weights()
    job.train(4, 6, saves=[6]).checkpoints.wait()
    return weights


@machine.fsdp2_averages
@on_cpus
def test_a_site_with_a_split_model_restarts_alone(ranks, tmp_path):
    expected = ranks(4, save_at, tmp_path, [4], "aabb", {"sharded": True})[0]
    assert are_equal(ranks(2, train_on, tmp_path, "bb", {"sharded": True})[1], expected)
    assert steps_in(tmp_path / "b") == [4, 6]


@on_cpus
def test_old_checkpoints_are_pruned_across_restarts(ranks, tmp_path):
    ranks(2, save_at, tmp_path, [1, 2, 3])
    assert steps_in(tmp_path / "a")[-2:] == [2, 3]
    ranks(2, save_at, tmp_path, [4], "ab", {"keep": 1})
    assert steps_in(tmp_path / "a") == steps_in(tmp_path / "b") == [4]
    assert not (tmp_path / "a" / "superseded").exists()


def save_while_copies_stall(root):
    job, may_send, send = Job(root), threading.Event(), sites_module.send_files
    with mock.patch.object(sites_module, "send_files", lambda *a: (may_send.wait(), send(*a))):
        job.checkpoints.load()
        job.train(0, 2, saves=[1, 2])
        threads = threading.active_count()
        job.train(2, 8, saves=range(3, 9))
        for step in range(9, 31):
            job.checkpoints.save(step)
        assert len(steps_in(job.folder)) <= 6 and threading.active_count() <= threads + 5
        assert len(files_of(job.folder, part=1 - dist.get_rank())) == 0
        dist.barrier()
        may_send.set()
        job.checkpoints.wait()


@on_cpus
def test_slow_copies_hold_up_no_save_and_do_not_pile_up(ranks, tmp_path):
    ranks(2, save_while_copies_stall, tmp_path)
    assert len(files_of(tmp_path / "a", 30)) == len(files_of(tmp_path / "b", 30)) == 3
    assert len(steps_in(tmp_path / "a")) <= 3


def test_the_window_fills_an_idle_link_and_leaves_a_busy_one():
    window, rate, trip = Window(lambda: LARGEST_WINDOW), 25e6, 0.06

    def run(round_trips, others):
        for _ in range(round_trips):
            seconds = max(trip, (window.bytes + others) / rate)
            for _ in range(int(window.bytes) // window.chunk):
                window.note_receipt(window.chunk, seconds)

    run(40, others=0)
    assert rate * trip < window.bytes < rate * (trip + 1.1 * QUEUE_SECONDS)
    run(20, others=rate * (trip + 2 * QUEUE_SECONDS))
    assert window.bytes == LEAST_WINDOW


@pytest.mark.parametrize(
    ("hidden", "drift", "least_window"),
    [(0, 1, 5e4), (2e6, 1, 1e6), (0, 1.5, 5e4), (0, 0.7, 5e4)],
    ids=["no slack", "slack", "slower since", "quicker since"],
)
def test_the_throttle_keeps_the_steps_quick_and_the_copies_going(
    monkeypatch, hidden, drift, least_window
):
    """A step takes a second, and another for each 2 MB of the window that it cannot hide."""
    throttle, noise, now, windows, slowdowns = Throttle(), random.Random(0), 0.0, [], []
    monkeypatch.setattr(throttle_module, "time", SimpleNamespace(monotonic=lambda: now))
    for step in range(420):
        throttle.is_busy = step >= 20
        windows.append(min(throttle.limit(), 4e6) * throttle.is_busy)
        slowdowns.append(1 + max(windows[-1] - hidden, 0) / 2e6)
        now += slowdowns[-1] * noise.uniform(0.9, 1.1) * (drift if throttle.is_busy else 1)
        throttle.note_step(step + 1, now)
    assert mean(slowdowns[200:]) < 1.1 and mean(windows[200:]) > least_window
    now += 60
    assert throttle.limit() == LARGEST_WINDOW


def resume_with_a_second_optimizer(root):
    def make():
        job = Job(root, "aa", sharded=True, delay=0)
        frozen = [p.requires_grad_() for p in job.model.frozen.parameters()]
        momentum = torch.optim.SGD(frozen, momentum=0.9)
        return frozen, momentum, scape.Checkpoints(root, {**job.state, "second": momentum})

    tensors, momentum, checkpoints = make()
    for p in tensors:
        p.grad = torch.full_like(p, 1.0 + dist.get_rank())
    momentum.step()
    checkpoints.save(0)
    checkpoints.wait()
    tensors, momentum, checkpoints = make()
    assert checkpoints.load() == 0
    for p in tensors:
        buffer = momentum.state[p]["momentum_buffer"]
        assert (
            buffer.placements == p.placements and (buffer.to_local() == 1 + dist.get_rank()).all()
        )
    checkpoints.wait()


@machine.fsdp2_averages
def test_sharded_state_that_is_made_lazily_is_restored(ranks, tmp_path):
    ranks(2, resume_with_a_second_optimizer, tmp_path)


def save_as_the_old_guide(root, way):
    job = Job(root, "aa")
    state = {name: job.state[name] for name in ("model", "optimizer", "schedule")}
    job.train(0, 4)
    if way == "dcp":
        dcp.save(state, checkpoint_id=job.folder / "4")
    else:
        job.optimizer.consolidate_state_dict()
        if dist.get_rank() == 0:
            job.folder.mkdir()
            values = {name: x.state_dict() for name, x in state.items()}
            torch.save({"step": 4, **values}, job.folder / "checkpoint.pt")
        dist.barrier()
    resumed = Job(root, "aa")
    resumed.noise.set_state(job.noise.get_state())
    checkpoints = scape.Checkpoints(job.folder, {name: resumed.state[name] for name in state})
    assert checkpoints.load() == 4
    assert are_equal(resumed.train(4, 6).final_weights(), job.train(4, 6).final_weights())
    checkpoints.save(6)
    checkpoints.wait()
    assert checkpoints.load() == 6
    checkpoints.wait()


@pytest.mark.parametrize("way", ["dcp", "one file"])
@on_cpus
def test_it_resumes_from_the_files_of_the_old_guide(ranks, tmp_path, way):
    ranks(2, save_as_the_old_guide, tmp_path, way)


def refuse_arguments(root):
    job = Job(root)
    with pytest.raises(TypeError, match="must map names to objects"):
        scape.Checkpoints(root, [job.model])
    with pytest.raises(ValueError, match="keep is 0"):
        scape.Checkpoints(root, job.state, keep=0)
    with pytest.raises(ValueError, match="step is -1"):
        job.checkpoints.save(-1)
    with pytest.raises(scape.CheckpointError, match="lacks the trained 'tokens.weight'"):
        scape.Checkpoints(job.folder, {"optimizer": job.optimizer}).save(0)
    with pytest.raises(scape.CheckpointError, match="rank 1: it saves step 1, and rank 0 step 0"):
        job.checkpoints.save(dist.get_rank())
    job.own["object"] = object() if dist.get_rank() else 0
    with pytest.raises(scape.CheckpointError, match=r"rank 1: .*state\['own'\] cannot be saved"):
        job.checkpoints.save(0)
    assert not files_of(job.folder)


@on_cpus
def test_bad_arguments_are_refused(ranks, tmp_path):
    ranks(2, refuse_arguments, tmp_path)
