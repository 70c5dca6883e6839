# SPDX-License-Identifier: Apache-2.0
"""A site of scape.Checkpoints can go on alone, and never loses its newest sound weights."""

import random
import shutil
from contextlib import nullcontext
from unittest import mock

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from checkpointed import Job, are_equal, exported, files_of, steps_in
from scape._checkpoints import recovery
from scape._checkpoints.sites import Sites

pytestmark = pytest.mark.gloo_only("the files do not depend on the device")


def without_copies():
    return mock.patch.object(Sites, "start_copies", return_value=None)


def save_ahead_of_the_copies(root, copied):
    job = Job(root)
    job.checkpoints.load()
    job.train(0, 3, saves=copied).checkpoints.wait()
    with without_copies():
        job.train(3, 8, saves=range(4, 9)).checkpoints.wait()
    assert job.checkpoints.whole_steps() == dict.fromkeys([0, 1], max(copied, default=None))
    return job.model.state_dict()


def go_on(root, sites, most_steps_lost):
    recovery.MOST_STEPS_LOST = most_steps_lost
    job = Job(root, sites)
    with pytest.warns(UserWarning, match=r"ranks \[0\] of 2 are lost, and their moments restart"):
        assert job.checkpoints.load() == 8 == job.schedule.last_epoch
    assert "only the files of ranks [1] remain" in job.messages[0]
    weights = job.final_weights()
    job.train(8, 10, saves=[9, 10]).checkpoints.wait()
    assert set(job.checkpoints.whole_steps().values()) == {10}
    return weights


def load(root, sites, most_steps_lost):
    recovery.MOST_STEPS_LOST = most_steps_lost
    return Job(root, sites).checkpoints.load()


@pytest.mark.parametrize(("copied", "sites"), [([], "b"), ([], "ab"), ([3], "b")])
def test_a_site_goes_on_from_its_own_weights(ranks, tmp_path, copied, sites):
    saved = ranks(2, save_ahead_of_the_copies, tmp_path, copied)[1]
    shutil.rmtree(tmp_path / "a")
    assert are_equal(exported(tmp_path / "b", *["--step", "8"] * len(copied)), saved)
    if copied:
        assert ranks(1, load, tmp_path, "b", 5) == [3]
    assert all(are_equal(x, saved) for x in ranks(len(sites), go_on, tmp_path, sites, 4))
    assert steps_in(tmp_path / "b") == [9, 10]


def lose_the_copies(root, options):
    job = Job(root, "aabb", **options)
    with without_copies():
        job.train(0, 4, saves=[4]).checkpoints.wait()
    return job.whole_weights()


def go_on_as_a_node(root, options):
    job = Job(root, "bb", **options)
    restarts_all = "save_mean_residual" in options
    with nullcontext() if restarts_all else pytest.warns(UserWarning, match="are lost"):
        assert job.checkpoints.load() == 4
    assert job.optimizer.param_groups[0]["lr"] == pytest.approx(2e-3 * 0.95**4)
    weights = job.whole_weights()
    job.train(4, 5, saves=[5]).checkpoints.wait()
    return weights


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"sharded": True}, marks=machine.fsdp2_averages),
        pytest.param({"ranks_per_node": 2}, marks=pytest.mark.slow),
        {"save_mean_residual": True},
    ],
    ids=["fsdp2", "nodes", "mean"],
)
def test_a_site_of_several_ranks_goes_on(ranks, tmp_path, options):
    saved = ranks(4, lose_the_copies, tmp_path, options)[0]
    assert are_equal(exported(tmp_path / "b"), saved)
    assert are_equal(ranks(2, go_on_as_a_node, tmp_path, options)[0], saved)


def test_a_killed_save_costs_no_moments(ranks, tmp_path):
    ranks(2, save_ahead_of_the_copies, tmp_path, [])
    files_of(tmp_path / "a", 8, 0)[0].unlink()
    assert ranks(2, load, tmp_path, "ab", 0) == [7, 7]


class Play:
    """Both ranks make the same choices, and rank r has site r. A save's weights are its number."""

    def __init__(self, root, seed, alone):
        self.folder, self.choices = root / f"{seed}-{dist.get_rank()}", random.Random(seed)
        self.rank, self.alone = dist.get_rank(), alone
        self.steps, self.lines = [0], [{0}]  # Each save has its step, and those that led to it.
        self.newest, self.whole = [0, 0], {}

    def job(self, sites, keep=2):
        state = {"model": torch.nn.Linear(80, 80), "own": torch.full((5000,), self.rank)}
        state["model"].weight.detach().zero_()
        group = None if len(sites) == 2 else self.alone
        checkpoints = scape.Checkpoints(self.folder, state, keep=keep, process_group=group)
        return checkpoints, state["model"].weight.detach()

    def files(self):
        found = (file for file in self.folder.rglob("*") if file.is_file())
        return {(file, file.stat().st_ino, file.stat().st_mtime_ns) for file in found}

    def train(self, sites, goes_back, loses_copies):
        keep, count = self.choices.randint(1, 3), self.choices.randint(1, 4)
        last = max(self.steps[self.newest[site]] for site in sites) - 1 if goes_back else None
        begun = torch.tensor(-1)
        if self.rank in sites:
            checkpoints, weights = self.job(sites, keep)
            before = self.files()
            try:
                step = checkpoints.load(last)
                begun.fill_(weights[0, 0])
                assert step == self.steps[begun] and before <= self.files()
            except scape.CheckpointError:
                assert goes_back
            checkpoints.wait()
        dist.all_reduce(begun, dist.ReduceOp.MAX)
        if (parent := int(begun)) < 0:
            return
        tips = {self.newest[site] for site in sites}
        if not goes_back:
            assert parent in tips
            assert not any(parent in self.lines[tip] for tip in tips - {parent})
        for _ in range(count):
            number = len(self.steps)
            self.steps.append(self.steps[parent] + 1000)
            self.lines.append(self.lines[parent] | {number})
            for site in sites:
                self.newest[site] = parent = number
            if self.rank in sites:
                weights.fill_(number)
                before = {file.name for file, *_ in self.files()}
                with without_copies() if loses_copies else nullcontext():
                    checkpoints.save(self.steps[number])
                    checkpoints.wait()
                self.expect_only_history_deleted(number)
                if not (loses_copies and len(sites) == 2):
                    self.whole[number] = {file.name for file in files_of(self.folder)} - before
                    assert len(steps_in(self.folder)) <= 2 * keep + 2

    def expect_only_history_deleted(self, number):
        names = {file.name for file, *_ in self.files()}
        for lost in [n for n, files in self.whole.items() if not files <= names]:
            assert lost in self.lines[number]
            del self.whole[lost]

    def check(self):
        """Each site alone has the weights that it saved last, and reading them changes no file."""
        before, (checkpoints, weights) = self.files(), self.job([self.rank])
        assert checkpoints.load() == self.steps[self.newest[self.rank]]
        checkpoints.wait()
        assert weights[0, 0] == self.newest[self.rank] and self.files() == before

    def turn(self):
        choices, event = self.choices, self.choices.randrange(8)
        sites, site = choices.choice([[0], [1], [0, 1], [0, 1]]), choices.randrange(2)
        if event == 0:
            self.newest[site] = 0
            if self.rank == site:
                shutil.rmtree(self.folder, ignore_errors=True)
                self.whole.clear()
        elif event == 1:
            second, _ = self.job([self.rank])
            step = second.load()
            second.wait()
            self.train([0, 1], False, False)
            before = self.files()
            with pytest.raises(scape.CheckpointError, match="another job"):
                second.save(step + 1)
            assert self.files() == before
        else:
            goes_back = event == 2 and any(self.newest[each] for each in sites)
            self.train(sites, goes_back, loses_copies=choices.random() < 0.4)
        self.check()
        dist.barrier()


def play(root, seeds):
    alone = dist.new_subgroups(1)[0]
    for seed in seeds:
        game = Play(root, seed, alone)
        for _ in range(14):
            game.turn()


def test_no_sequence_of_events_loses_the_newest_weights(ranks, tmp_path):
    ranks(2, play, tmp_path, range(4))


def take_over(root):
    first = Job(root, "aa")
    first.train(first.checkpoints.load(), 2, saves=[2]).checkpoints.wait()
    second = Job(root, "aa")
    second.train(second.checkpoints.load(), 3, saves=[3]).checkpoints.wait()
    with pytest.raises(scape.CheckpointError, match=r"another job \(run-2-"):
        first.train(2, 4, saves=[4])
    assert steps_in(first.folder) == [2, 3]


def test_a_job_that_is_replaced_saves_no_more(ranks, tmp_path):
    ranks(2, take_over, tmp_path)
