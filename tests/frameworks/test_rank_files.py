# SPDX-License-Identifier: Apache-2.0
"""Each rank writes its own file of the optimizer's state, where that cannot get lost."""

import os
import shutil
from unittest.mock import patch

import machine
import pytest
import scape
import torch
import torch.distributed as dist
import workload as w
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import TorchCheckpointIO
from scape._state import rank_files
from scape.integrations._shared import lightning_checkpoints
from scape.integrations.accelerate import Accelerator
from small_runs import RUNS, SAVED, Module, Regression, fit, own_row

WHOLE = {"consolidate_checkpoints": True}
APART = {"consolidate_checkpoints": False}
MEAN = {"save_mean_residual": True}


def files_of(file):
    return sorted(file.parent.glob(f"{file.name}*.rank-*"))


def once(function, *args):
    dist.barrier()
    if dist.get_rank() == 0:
        function(*args)
    dist.barrier()


def saves_and_resumes(folder, framework):
    script, name = RUNS[framework]
    apart, whole = (APART, {}) if framework == "Lightning" else ({}, WHOLE)  # {}: the default
    with patch.object(scape.SparseAdamW, "consolidate_state_dict", side_effect=AssertionError):
        expected = script(folder / "first", apart)
    once(shutil.move, folder / "first", folder / "moved")
    saved = folder / "moved" / name
    files = files_of(saved)
    assert [file.suffix for file in files] == [".rank-0-of-2", ".rank-1-of-2"]

    with patch.object(rank_files, "_read_parts", wraps=rank_files._read_parts) as read:
        assert torch.equal(script(folder / "resumed", {}, saved), expected)
    assert [call.args[1] for call in read.call_args_list] == [dist.get_rank()]

    script(folder / "rotated", apart, keep=1)
    assert len([*(folder / "rotated").rglob("*.rank-*")]) == 2
    assert not [*folder.rglob(".scape*")]

    script(folder / "whole", whole)
    assert not [*(folder / "whole").rglob("*.rank-*")]
    assert torch.equal(script(folder / "from whole", {}, folder / "whole" / name), expected)

    stale = next((folder / "rotated").rglob("*.rank-1-of-2"))
    for problem, damage in {
        "is of another checkpoint": lambda: shutil.copy(stale, files[1]),
        "has the state of another rank": lambda: shutil.copy(files[0], files[1]),
        "is corrupt": lambda: os.truncate(files[1], 1000),
        "is missing": files[1].unlink,
    }.items():
        once(damage)
        with pytest.raises(ValueError, match=f"^scape, rank 1: .*rank-1-of-2 {problem}"):
            script(folder / "failed", {}, saved)


@pytest.mark.parametrize(
    "framework", ["Trainer", pytest.param("Accelerate", marks=pytest.mark.slow), "Lightning"]
)
def test_saving_resuming_rotation_and_bad_files(launch, framework):
    launch(saves_and_resumes, framework)


def save_both(folder, framework, **more):
    for name, options in (("apart", APART), ("whole", WHOLE)):
        RUNS[framework][0](folder / name, {**options, **more})


def resume_both(folder, framework, options):
    script, name = RUNS[framework]
    out = folder / "-".join([str(dist.get_world_size()), *options])
    weights = [script(out / kind, options, folder / kind / name) for kind in ("apart", "whole")]
    assert torch.equal(*weights)


@pytest.mark.slow
@pytest.mark.parametrize("framework", RUNS)
def test_other_ranks_load_the_same_as_from_one_file(launch, framework):
    launch(save_both, framework)
    launch(resume_both, framework, {}, count=3)
    launch(resume_both, framework, {}, count=1)


@pytest.mark.parametrize(
    "options",
    [
        {"ranks_per_node": 2},
        pytest.param({"overlap_backward": True, "buckets": 2}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_another_sharding_loads_the_same_as_from_one_file(launch, options):
    launch(save_both, "Accelerate")
    launch(resume_both, "Accelerate", options)


def save_the_mean(folder, framework):
    save_both(folder, framework, **MEAN)
    for file in files_of(folder / "apart" / RUNS[framework][1]):
        assert b"mean residual" in file.read_bytes()
    resume_both(folder, framework, MEAN)


@pytest.mark.slow
@pytest.mark.parametrize("framework", RUNS)
def test_the_residuals_mean_loads_the_same_as_from_one_file(launch, framework):
    launch(save_the_mean, framework)
    launch(resume_both, framework, MEAN, count=3)


def prepared(**options):
    accelerator, model = Accelerator(scape={"total_steps": 4, **options}), Regression()
    model, optimizer = accelerator.prepare(model, w.adamw(model.parameters()))
    accelerator.backward(model(own_row())["loss"])
    optimizer.step()
    return accelerator, optimizer


def one_folder(folder):
    file = folder / "state" / "optimizer.bin"
    accelerator, optimizer = prepared()
    accelerator.save_state(file.parent)
    once(shutil.copy, files_of(file)[0], f"{file}.rank-2-of-3")
    accelerator.save_state(file.parent)
    dist.barrier()
    assert len(files_of(file)) == 2

    model = Regression().to(machine.device())
    as_saved = {"recipe": "recommended", "delay": 0, "overlap_backward": False}
    own = scape.SparseAdamW.from_optimizer(w.adamw(model.parameters()), **as_saved, model=model)
    own.load_state_dict(torch.load(file, weights_only=True))
    torch.testing.assert_close(own.state_dict()["state"], optimizer.state_dict()["state"])

    dist.barrier()
    prepared(**WHOLE)[0].save_state(file.parent)
    dist.barrier()
    assert not files_of(file)

    once(os.mkdir, f"{file}.rank-1-of-2")
    with pytest.raises(OSError, match="^scape, rank 1: cannot write"):
        accelerator.save_state(file.parent)
    with pytest.raises(TypeError, match="^scape: consolidate_checkpoints is 'yes'"):
        prepared(consolidate_checkpoints="yes")


def test_saving_again_to_a_folder_and_loading_by_hand(launch):
    launch(one_folder)


def separate_disks(folder):
    (folder / str(dist.get_rank())).mkdir()
    os.chdir(folder / str(dist.get_rank()))
    prepared()[0].save_state("state")
    dist.barrier()
    assert not [*folder.rglob("*.rank-*")]
    accelerator = prepared(**APART)[0]
    accelerator.load_state(folder / "0" / "state")
    with pytest.raises(ValueError, match="^scape: .*which rank 1 does not reach"):
        accelerator.save_state("state")


def test_without_a_shared_file_system_the_state_is_consolidated(launch):
    launch(separate_disks)


def each_node(folder):
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", MASTER_ADDR="127.0.0.1")
    (script, name), own = RUNS["Accelerate"], folder / f"node-{dist.get_rank()}"
    expected = script(own / "first", APART, save_on_each_node=True)
    saved = own / "first" / name
    assert [file.suffix for file in files_of(saved)] == [f".rank-{dist.get_rank()}-of-2"]
    assert torch.equal(script(own / "resumed", APART, saved, save_on_each_node=True), expected)


@pytest.mark.gloo_only("both ranks act as local rank 0, and would share its GPU")
@pytest.mark.slow
def test_each_node_keeps_its_ranks_files(launch):
    launch(each_node)


def expect_resume(folder, checkpoint, expected):
    module = Module()
    fit(folder, {}, module, checkpoint, callbacks=None, enable_checkpointing=False)
    assert torch.equal(w.flat(module.parameters()), expected)


def moved_checkpoints(folder):
    module, saver = Module(), ModelCheckpoint(folder / "run", "{step}", save_top_k=-1)
    trainer = fit(folder, APART, module, callbacks=saver)
    expected, saved = w.flat(module.parameters()), folder / "run" / f"step={SAVED}.ckpt"
    once(os.symlink, saved, folder / "link.ckpt")
    expect_resume(folder, folder / "link.ckpt", expected)

    once(shutil.move, saved, folder / "moved.ckpt")
    for _ in range(2):
        trainer.save_checkpoint(saved)
        assert len(files_of(saved)) == 4
        dist.barrier()
    once(trainer.strategy.remove_checkpoint, saved)
    assert len(files_of(saved)) == 2
    expect_resume(folder, folder / "moved.ckpt", expected)

    last = folder / "last.ckpt"
    trainer.save_checkpoint(last)
    before = files_of(last)
    dist.barrier()
    with patch.object(TorchCheckpointIO, "save_checkpoint", side_effect=OSError("disk full")):
        if dist.get_rank() == 0:
            with pytest.raises(OSError, match="disk full"):
                trainer.save_checkpoint(last)
            dist.barrier()  # in place of the one at the end of save_checkpoint
        else:
            trainer.save_checkpoint(last)
    assert files_of(last) == before
    dist.barrier()
    trainer.save_checkpoint(last, weights_only=True)
    assert not files_of(last)

    state = trainer.strategy.optimizer_state(trainer.optimizers[0])
    assert dist.get_rank() > 0 or {"0", "1"} <= state["state"][0]["scape"].keys()


def test_lightning_checkpoints_that_are_moved_linked_and_overwritten(launch):
    launch(moved_checkpoints)


class OwnIO(TorchCheckpointIO):
    pass


def taken_elsewhere(folder):
    with (
        patch.object(lightning_checkpoints, "LARGE_STATE_BYTES", 0),
        patch.object(lightning_checkpoints, "rank_zero_warn") as warn,
    ):
        fit(folder, {}, Module(), callbacks=ModelCheckpoint(folder / "one"), plugins=OwnIO())
    assert "consolidate_checkpoints=False" in warn.call_args.args[0]
    assert len([*folder.rglob("*.ckpt")]) == 1 and not [*folder.rglob("*.rank-*")]
    with pytest.raises(ValueError, match="^scape: .*would bypass OwnIO"):
        fit(folder, APART, Module(), callbacks=ModelCheckpoint(folder / "no"), plugins=OwnIO())


@pytest.mark.slow
def test_lightning_consolidates_by_default_and_warns_of_a_large_state(launch):
    launch(taken_elsewhere)


def by_url(folder):
    module, url = Module(), f"file://{folder}/run/saved.ckpt"
    trainer = fit(folder, APART, module, callbacks=None, enable_checkpointing=False)
    trainer.save_checkpoint(url)
    assert len(files_of(folder / "run" / "saved.ckpt")) == 2
    expect_resume(folder, url, w.flat(module.parameters()))
    once(trainer.strategy.remove_checkpoint, url)
    assert not [*(folder / "run").iterdir()]


@pytest.mark.slow
def test_lightning_saves_to_a_url(launch):
    launch(by_url)
