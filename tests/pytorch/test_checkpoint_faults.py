# SPDX-License-Identifier: Apache-2.0
"""scape.Checkpoints keeps the last sound checkpoint, whatever happens to files and weights."""

import errno
import os
import pickle
import random
import resource
import shutil
import signal
import stat
import subprocess
import sys
import time
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import scape
import torch
import torch.distributed as dist
from checkpointed import Job, are_equal, files_of, save_at, steps_in
from scape._checkpoints import sites as sites_module
from scape._checkpoints.folder import Folder, Part
from scape._comm.side_channel import SideChannel
from scape._comm.yielding_stream import Receiver
from small_model import Model

pytestmark = pytest.mark.gloo_only("the files do not depend on the device")


def load(root, sites="ab", step=None, **options):
    job = Job(root, sites, **options)
    reached = job.checkpoints.load(step)
    job.checkpoints.wait()
    return reached, job.final_weights(), " ".join(job.messages)


def flip_a_bit(file):
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 4
    file.write_bytes(data)


def truncate(file):
    os.truncate(file, file.stat().st_size // 2)


def test_a_corrupt_file_is_named_and_replaced_from_the_other_site(ranks, tmp_path):
    expected = ranks(2, save_at, tmp_path, [3, 4])[0]
    for harm, parts in (flip_a_bit, "[02]"), (truncate, "[01]"):
        harmed = files_of(tmp_path / "a", 4, parts)
        for file in harmed:
            harm(file)
        for step, weights, messages in ranks(2, load, tmp_path):
            assert step == 4 and are_equal(weights, expected)
            assert all(f"{file} is corrupt" in messages for file in harmed)
        assert all(f.read_bytes() == (tmp_path / "b" / f.name).read_bytes() for f in harmed)


def announced_by_a_load(root):
    with mock.patch("scape._checkpoints.recovery.announce") as announce:
        assert load(root)[0] == 4
    return [call.args[0] for call in announce.call_args_list]


def test_a_site_without_the_checkpoint_says_where_it_comes_from(ranks, tmp_path):
    ranks(2, save_at, tmp_path, [4])
    shutil.rmtree(tmp_path / "a")
    text = f"{tmp_path / 'a'} lacks step 4, which is fetched from another site"
    assert ranks(2, announced_by_a_load, tmp_path) == [[text], []]
    assert ranks(2, announced_by_a_load, tmp_path) == [[], []]


def test_no_flipped_bit_changes_what_is_read(tmp_path):
    folder, key, tensor = Folder(tmp_path), (1, 2, 3, 1), torch.arange(100.0)
    folder.write(key, 0, Part({"ranks": 1}, [tensor]), "writer")
    intact, choices = folder.file(key, 0).read_bytes(), random.Random(0)
    for at in choices.sample(range(len(intact)), 400):
        data = bytearray(intact)
        data[at] ^= 1 << choices.randrange(8)
        folder.file(key, 0).write_bytes(data)
        if not isinstance(folder.verified(key, 0), str):
            header, (values,) = folder.read(key, 0)
            assert header["ranks"] == 1 and torch.equal(values, tensor)


def test_a_folder_that_cannot_be_synced_takes_checkpoints(tmp_path):
    def fsync(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    with mock.patch("os.fsync", fsync):
        Folder(tmp_path).write((1, 2, 3, 1), 0, Part({"ranks": 1}, [torch.ones(1)]), "writer")
        Folder(tmp_path).add_records(["run"])
    assert files_of(tmp_path)


def map_with_little_memory(root):
    folder, key = Folder(root), (1, 2, 3, 1)
    folder.write(key, 0, Part({"ranks": 1}, [torch.ones(1 << 24)]), "writer")
    used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used + (1 << 24), resource.RLIM_INFINITY))
    with pytest.raises(scape.CheckpointError, match="too little memory to map"):
        folder.verified(key, 0)


def test_a_lack_of_memory_is_not_taken_for_corruption(ranks, tmp_path):
    ranks(1, map_with_little_memory, tmp_path)


def test_a_fallback_is_logged_and_keeps_the_newer_files(ranks, tmp_path):
    expected = ranks(2, save_at, tmp_path, [3])[0]
    ranks(2, save_at, tmp_path, [4])
    for site in "ab":
        flip_a_bit(*files_of(tmp_path / site, 4, 1))
    for step, weights, messages in ranks(2, load, tmp_path):
        assert step == 3 and are_equal(weights, expected)
        assert "step 3 is loaded" in messages and "step-4.part-1-of-3.pt is corrupt" in messages
    assert len(files_of(tmp_path / "a", 4)) == 3
    ranks(2, save_at, tmp_path, [5])
    assert len(files_of(tmp_path / "a" / "superseded", 4)) == 3


def test_a_kill_between_the_sites_writes_resumes_from_the_step_before(ranks, tmp_path):
    ranks(2, save_at, tmp_path, [3, 4])
    for file in files_of(tmp_path / "a", 4, 0) + files_of(tmp_path / "b", 4, 0):
        file.unlink()
    for step, _, messages in ranks(2, load, tmp_path):
        assert step == 3 and "step-4.part-0-of-3.pt is at no site" in messages
    ranks(2, save_at, tmp_path, [5])
    assert steps_in(tmp_path / "a") == steps_in(tmp_path / "b") == [3, 5]


def test_without_a_usable_checkpoint_only_a_first_save_starts_anew(ranks, tmp_path):
    ranks(2, save_at, tmp_path, [3], "aa")
    file = files_of(tmp_path / "a", 3, 2)[0]  # It has weights.
    for harm, text in (truncate, "is corrupt"), (os.unlink, "is at no site"):
        harm(file)
        for _ in range(2):
            failures = ranks(2, load, tmp_path, "aa", may_fail=True)
            assert all(f"{file.name} {text}" in failure for failure in failures)
    (tmp_path / "a" / "first-save-in-progress").touch()
    (tmp_path / "a" / f"run-1-1.step-9.part-0-of-{2**31 - 1}.pt").touch()
    assert [step for step, *_ in ranks(2, load, tmp_path, "aa")] == [0, 0]


def save_onto_a_full_disk(root):
    job = Job(root)
    job.train(job.checkpoints.load(), 2, saves=[2]).checkpoints.wait()
    if dist.get_rank() == 1:
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 16, resource.RLIM_INFINITY))
    job.train(2, 3, saves=[3])
    for step in range(3, 9):
        with pytest.raises(
            scape.CheckpointError, match=r"rank 1: cannot write .*/b/run-.*too large"
        ):
            job.train(step, step + 1, saves=[step + 1])
    with pytest.raises(scape.CheckpointError, match=r"step-9\.part-1"):
        job.checkpoints.wait()
    assert steps_in(job.folder) == [2] if dist.get_rank() else len(steps_in(job.folder)) <= 3
    assert len(files_of(root / "a", 9)) == 3
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
    job.checkpoints.save(9)
    job.checkpoints.wait()


def test_a_full_disk_is_named_and_fills_no_other(ranks, tmp_path):
    ranks(2, save_onto_a_full_disk, tmp_path)
    assert ranks(1, load, tmp_path, "b")[0][0] == 9
    assert len([*(tmp_path / "b").glob("*.pt")]) == 6  # This would also match a draft.


CRASH = """
import sys, torch.distributed as dist
from checkpointed import Job
from scape._checkpoints import throttle
dist.init_process_group("gloo", f"file://{sys.argv[1]}/store", rank=int(sys.argv[2]), world_size=2)
throttle.LARGEST_WINDOW = 0  # The copies are then still travelling at the exit.
Job(sys.argv[1]).train(0, 1, saves=[1])
raise KeyError
"""


@pytest.mark.slow
def test_a_script_that_crashes_writes_its_files_and_does_not_abort(tmp_path):
    how = {"cwd": Path(__file__).parent, "env": {**os.environ, "CUDA_VISIBLE_DEVICES": ""}}
    ranks = [subprocess.Popen([sys.executable, "-c", CRASH, tmp_path, r], **how) for r in "01"]
    assert [rank.wait() for rank in ranks] == [1, 1]
    assert files_of(tmp_path / "a", 1, 0) and files_of(tmp_path / "b", 1, 1)


def end_without_waiting(root):
    """Returns the status with which the exit handler ends the process."""
    job = Job(root)
    job.train(0, 1, saves=[1]).checkpoints.wait()
    with (
        mock.patch.object(sites_module, "send_files", lambda *_: os._exit(0))
        if dist.get_rank()
        else nullcontext()
    ):
        job.train(1, 2, saves=[2])
        with mock.patch("os._exit") if dist.get_rank() == 0 else nullcontext() as end:
            scape.checkpoints._finish_saves()
    return end.call_args.args, job.messages


def test_a_lost_last_save_fails_the_process(ranks, tmp_path):
    status, messages = ranks(2, end_without_waiting, tmp_path, may_fail=True)[0]
    assert status == (1,) and "does not hold step 2 whole" in messages[-1]


def save_unsound_weights(root):
    job = Job(root, keep=1)
    job.train(job.checkpoints.load(), 3, saves=[3])
    weight = job.model.hidden.weight.detach()
    job.state["second"] = torch.optim.SGD([other := torch.nn.Parameter(torch.ones(2, 2))])
    cases = [
        (weight, torch.nan, "'hidden.weight' got NaNs"),
        (weight, torch.inf, "'hidden.weight' got infinities"),
        (weight, 7.0, "are not rank 0's"),
        (job.model.scale.view(1, 1), torch.nan, "'scale' got NaNs"),
        (other.detach(), torch.nan, "'second' got NaNs"),
    ]
    for tensor, value, text in cases:
        tensor[0, 0] = value if dist.get_rank() else 0
        with pytest.raises(scape.CheckpointError, match=f"rank 1: step 4 is not saved.*{text}"):
            job.checkpoints.save(4)
        tensor[0, 0] = 0
    job.checkpoints.wait()


def test_unsound_weights_are_not_saved(ranks, tmp_path):
    ranks(2, save_unsound_weights, tmp_path)
    assert steps_in(tmp_path / "a") == steps_in(tmp_path / "b") == [3]


def save_without_loading(root):
    with pytest.raises(scape.CheckpointError, match=r"step 4, .* call load\(\) first"):
        Job(root).train(0, 1, saves=[1])
    other = Job(root, make=partial(Model, 32))
    before = other.final_weights()
    with pytest.raises(scape.CheckpointError, match="'model.tokens.weight' was saved with"):
        other.checkpoints.load()
    assert are_equal(before, other.final_weights())


def test_another_training_leaves_the_folder_alone(ranks, tmp_path):
    ranks(2, save_at, tmp_path, [4])
    before = sorted(tmp_path.glob("[ab]/*"))
    ranks(2, save_without_loading, tmp_path)
    assert sorted(tmp_path.glob("[ab]/*")) == before


def test_only_a_save_sets_diverged_checkpoints_aside(ranks, tmp_path):
    ranks(2, save_at, tmp_path, [3])
    ranks(1, save_at, tmp_path, [4], "b")
    ranks(1, save_at, tmp_path, [5, 6], "a")
    assert [step for step, *_ in ranks(2, load, tmp_path, "ab", 5)] == [5, 5]
    assert [step for step, *_ in ranks(2, load, tmp_path)] == [6, 6]
    assert not [*tmp_path.glob("*/superseded")]
    assert "does not continue steps 4" in ranks(2, go_back, tmp_path, "ab", None, 7)[1]
    assert steps_in(tmp_path / "b" / "superseded") == [4]


def go_back(root, sites, step, saved):
    job = Job(root, sites)
    job.train(job.checkpoints.load(step), saved, saves=[saved]).checkpoints.wait()
    return " ".join(job.messages)


def test_a_rollback_holds_when_another_site_returns(ranks, tmp_path):
    ranks(2, save_at, tmp_path, [2, 5])
    ranks(1, go_back, tmp_path, "a", 2, 3)
    assert steps_in(tmp_path / "a" / "superseded") == [5]
    assert [step for step, *_ in ranks(2, load, tmp_path)] == [3, 3]


def test_a_site_that_has_only_waited_sets_nothing_aside(ranks, tmp_path):
    ranks(2, save_at, tmp_path, [2])
    ranks(1, save_at, tmp_path, [3, 4, 5], "a")
    ranks(2, save_at, tmp_path, [6])
    assert steps_in(tmp_path / "b") == [5, 6] and not (tmp_path / "b" / "superseded").exists()


def lose_a_rank(root):
    job = Job(root)
    job.train(job.checkpoints.load(), 2, saves=[2])
    if dist.get_rank() == 1:
        os._exit(0)
    job.checkpoints.wait()


def test_a_lost_rank_ends_the_wait(ranks, tmp_path):
    assert ranks(2, lose_a_rank, tmp_path, may_fail=True)[0].startswith("PeerError")


def lose_the_sender(root):
    channel = SideChannel(None, torch.device("cpu"))
    channel.gather(None)
    if dist.get_rank() == 1:
        time.sleep(0.2)
        os._exit(0)
    Folder(root).write_copy((1, 2, 3, 2), 1, Receiver(channel, 1).next_file(), "writer")


def test_a_copy_whose_sender_is_lost_is_no_fault_of_the_disk(ranks, tmp_path):
    assert ranks(2, lose_the_sender, tmp_path / "a", may_fail=True)[0].startswith("PeerError")
    assert not [*(tmp_path / "a").iterdir()]


class MakesAFolder:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (str(self.path),)


def test_no_file_is_unpickled_freely(ranks, tmp_path):
    folder, foreign = tmp_path / "a", MakesAFolder(tmp_path / "made")
    writers = {
        "run-1-1.step-1.part-0-of-1.pt": torch.save,
        "checkpoint.pt": torch.save,
        "1/.metadata": lambda value, path: path.write_bytes(pickle.dumps(value)),
    }
    for name, write in writers.items():
        (folder / name).parent.mkdir(parents=True)
        write(foreign, folder / name)
        assert ranks(1, load, tmp_path, may_fail=True)[0].startswith("CheckpointError")
        shutil.rmtree(folder)
    assert not foreign.path.exists()


def save_after_unequal_rates(root, step):
    job = Job(root, "aa", keep=1).train(0, step - 1, saves=[step - 1])
    job.optimizer.param_groups[0]["lr"] /= 1 + dist.get_rank()
    job.train(step - 1, step)
    with pytest.raises(scape.CheckpointError, match=r"lr of group 0 .* differs"):
        job.checkpoints.save(step)
    job.checkpoints.wait()


def test_a_delayed_step_with_unequal_rates_replaces_no_checkpoint(ranks, tmp_path):
    ranks(2, save_after_unequal_rates, tmp_path, 6)
    assert steps_in(tmp_path / "a") == [5]
