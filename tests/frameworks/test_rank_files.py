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
from forking import on_ranks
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


@pytest.mark.parametrize(
    "framework", ["Trainer", pytest.param("Accelerate", marks=pytest.mark.slow), "Lightning"]
)
@on_ranks(2)
def test_saving_resuming_rotation_and_bad_files(tmp_path, framework):
    script, name = RUNS[framework]
    apart, whole = (APART, {}) if framework == "Lightning" else ({}, WHOLE)  # {}: the default
    with patch.object(scape.SparseAdamW, "consolidate_state_dict", side_effect=AssertionError):
        expected = script(tmp_path / "first", apart)
    once(shutil.move, tmp_path / "first", tmp_path / "moved")
    saved = tmp_path / "moved" / name
    files = files_of(saved)
    assert [file.suffix for file in files] == [".rank-0-of-2", ".rank-1-of-2"]

    with patch.object(rank_files, "_read_parts", wraps=rank_files._read_parts) as read:
        assert torch.equal(script(tmp_path / "resumed", {}, saved), expected)
    assert [call.args[1] for call in read.call_args_list] == [dist.get_rank()]

    script(tmp_path / "rotated", apart, keep=1)
    assert len([*(tmp_path / "rotated").rglob("*.rank-*")]) == 2
    assert not [*tmp_path.rglob(".scape*")]

    script(tmp_path / "whole", whole)
    assert not [*(tmp_path / "whole").rglob("*.rank-*")]
    assert torch.equal(script(tmp_path / "from whole", {}, tmp_path / "whole" / name), expected)

    stale = next((tmp_path / "rotated").rglob("*.rank-1-of-2"))
    for problem, damage in {
        "is of another checkpoint": lambda: shutil.copy(stale, files[1]),
        "has the state of another rank": lambda: shutil.copy(files[0], files[1]),
        "is corrupt": lambda: os.truncate(files[1], 1000),
        "is missing": files[1].unlink,
    }.items():
        once(damage)
        with pytest.raises(ValueError, match=f"^scape, rank 1: .*rank-1-of-2 {problem}"):
            script(tmp_path / "failed", {}, saved)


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


@on_ranks(2)
def test_saving_again_to_a_folder_and_loading_by_hand(tmp_path):
    file = tmp_path / "state" / "optimizer.bin"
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


@on_ranks(2)
def test_without_a_shared_file_system_the_state_is_consolidated(tmp_path):
    (tmp_path / str(dist.get_rank())).mkdir()
    os.chdir(tmp_path / str(dist.get_rank()))
    prepared()[0].save_state("state")
    dist.barrier()
    assert not [*tmp_path.rglob("*.rank-*")]
    accelerator = prepared(**APART)[0]
    accelerator.load_state(tmp_path / "0" / "state")
    with pytest.raises(ValueError, match="^scape: .*which rank 1 does not reach"):
        accelerator.save_state("state")


@pytest.mark.gloo_only("both ranks act as local rank 0, and would share its GPU")
@pytest.mark.slow
@on_ranks(2)
def test_each_node_keeps_its_ranks_files(tmp_path):
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", MASTER_ADDR="127.0.0.1")
    (script, name), own = RUNS["Accelerate"], tmp_path / f"node-{dist.get_rank()}"
    expected = script(own / "first", APART, save_on_each_node=True)
    saved = own / "first" / name
    assert [file.suffix for file in files_of(saved)] == [f".rank-{dist.get_rank()}-of-2"]
    assert torch.equal(script(own / "resumed", APART, saved, save_on_each_node=True), expected)


def expect_resume(folder, checkpoint, expected):
    module = Module()
    fit(folder, {}, module, checkpoint, callbacks=None, enable_checkpointing=False)
    assert torch.equal(w.flat(module.parameters()), expected)


@on_ranks(2)
def test_lightning_checkpoints_that_are_moved_linked_and_overwritten(tmp_path):
    module, saver = Module(), ModelCheckpoint(tmp_path / "run", "{step}", save_top_k=-1)
    trainer = fit(tmp_path, APART, module, callbacks=saver)
    expected, saved = w.flat(module.parameters()), tmp_path / "run" / f"step={SAVED}.ckpt"
    once(os.symlink, saved, tmp_path / "link.ckpt")
    expect_resume(tmp_path, tmp_path / "link.ckpt", expected)

    once(shutil.move, saved, tmp_path / "moved.ckpt")
    for _ in range(2):
        trainer.save_checkpoint(saved)
        assert len(files_of(saved)) == 4
        dist.barrier()
    once(trainer.strategy.remove_checkpoint, saved)
    assert len(files_of(saved)) == 2
    expect_resume(tmp_path, tmp_path / "moved.ckpt", expected)

    last = tmp_path / "last.ckpt"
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


class OwnIO(TorchCheckpointIO):
    pass


@pytest.mark.slow
@on_ranks(2)
def test_lightning_consolidates_by_default_and_warns_of_a_large_state(tmp_path):
    with (
        patch.object(lightning_checkpoints, "LARGE_STATE_BYTES", 0),
        patch.object(lightning_checkpoints, "rank_zero_warn") as warn,
    ):
        fit(tmp_path, {}, Module(), callbacks=ModelCheckpoint(tmp_path / "one"), plugins=OwnIO())
    assert "consolidate_checkpoints=False" in warn.call_args.args[0]
    assert len([*tmp_path.rglob("*.ckpt")]) == 1 and not [*tmp_path.rglob("*.rank-*")]
    with pytest.raises(ValueError, match="^scape: .*would bypass OwnIO"):
        fit(tmp_path, APART, Module(), callbacks=ModelCheckpoint(tmp_path / "no"), plugins=OwnIO())


@pytest.mark.slow
@on_ranks(2)
def test_lightning_saves_to_a_url(tmp_path):
    module, url = Module(), f"file://{tmp_path}/run/saved.ckpt"
    trainer = fit(tmp_path, APART, module, callbacks=None, enable_checkpointing=False)
    trainer.save_checkpoint(url)
    assert len(files_of(tmp_path / "run" / "saved.ckpt")) == 2
    expect_resume(tmp_path, url, w.flat(module.parameters()))
    once(trainer.strategy.remove_checkpoint, url)
    assert not [*(tmp_path / "run").iterdir()]
