# SPDX-License-Identifier: Apache-2.0
"""The frameworks save through scape.Checkpoints, with or without a common disk."""

import os
import shutil
import signal
import threading
from pathlib import Path
from unittest.mock import patch

import lightning
import pytest
import scape
import torch
import torch.distributed as dist
import transformers
import workload as w
from accelerate.utils import ProjectConfiguration
from forking import on_ranks
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import TorchCheckpointIO
from scape._checkpoints.folder import Folder
from scape.integrations._shared import lightning_checkpoints
from scape.integrations.accelerate import Accelerator
from scape.integrations.trainer import Trainer
from scripts import training_arguments
from small_runs import RUNS, SAVED, STEPS, Module, Regression, fit, own_row, rows
from transformers.trainer_utils import get_last_checkpoint

WHOLE = {"consolidate_checkpoints": True}
APART = {"consolidate_checkpoints": False}
MEAN = {"save_mean_residual": True}
LONG = 8
frameworks = pytest.mark.parametrize("framework", RUNS)
on_cpus = pytest.mark.gloo_only("tests/pytorch has scape.Checkpoints on GPUs")


def once(function, *args):
    dist.barrier()
    if dist.get_rank() == 0:
        function(*args)
    dist.barrier()


def steps_in(folder):
    return sorted({int(file.name.split(".")[1][5:]) for file in Path(folder).rglob("run-*.pt")})


@frameworks
@on_ranks(2)
def test_a_moved_checkpoint_resumes_and_so_does_one_file(tmp_path, framework):
    script, name = RUNS[framework]
    with patch.object(scape.SparseAdamW, "consolidate_state_dict", side_effect=AssertionError):
        expected = script(tmp_path / "first", APART)
    once(shutil.move, tmp_path / "first", tmp_path / "moved")
    assert torch.equal(script(tmp_path / "whole", WHOLE, tmp_path / "moved" / name), expected)
    script(tmp_path / "one", WHOLE)
    assert not steps_in(tmp_path / "one")
    assert torch.equal(script(tmp_path / "last", APART, tmp_path / "one" / name, keep=1), expected)
    assert not [*tmp_path.rglob(".scape*")]

    once(shutil.rmtree, next(path for path in sorted(tmp_path.glob("moved/**/*scape"))))
    with pytest.raises(ValueError, match="^scape: the optimizer's state is in the folder"):
        script(tmp_path / "failed", {}, tmp_path / "moved" / name)


def save_both(folder, framework, options):
    for name, how in (("apart", APART), ("whole", WHOLE)):
        RUNS[framework][0](folder / name, {**how, **options})


def resume_both(folder, framework, options):
    script, name = RUNS[framework]
    out = folder / str(dist.get_world_size())
    weights = [script(out / kind, options, folder / kind / name) for kind in ("apart", "whole")]
    assert torch.equal(*weights)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, MEAN], ids=str)
@frameworks
def test_other_ranks_load_the_same_as_from_one_file(launch, framework, options):
    launch(save_both, framework, options)
    launch(resume_both, framework, options, count=3)
    launch(resume_both, framework, options, count=1)


@pytest.mark.parametrize(
    "options",
    [
        {"ranks_per_node": 2},
        pytest.param({"overlap_backward": True, "buckets": 2}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_another_sharding_loads_the_same_as_from_one_file(launch, options):
    launch(save_both, "Accelerate", {})
    launch(resume_both, "Accelerate", options)


# These scripts serve a first start and every restart. They call `fault` before each step.


class Dropping(Regression):
    def forward(self, x):
        return super().forward(torch.nn.functional.dropout(x, 0.1, self.training))


def night_of_trainer(folder, fault, resume=True, **changes):
    class Faults(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            fault(state.global_step)

    changes.update(max_steps=LONG, save_steps=3, save_total_limit=1, logging_strategy="no")
    args = training_arguments(folder, gradient_accumulation_steps=1, **changes)
    trainer = Trainer(Dropping(), args, train_dataset=rows(), callbacks=[Faults()])
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train(resume_from_checkpoint=resume)
    return w.flat(trainer.model.parameters())


class Position(dict):
    state_dict, load_state_dict = dict.copy, dict.update


def night_of_accelerate(folder, fault):
    project = ProjectConfiguration(str(folder), automatic_checkpoint_naming=True, total_limit=1)
    options = {"recipe": "recommended", "total_steps": LONG}
    accelerator = Accelerator(project_config=project, gradient_accumulation_steps=2, scape=options)
    model, position = Dropping(), Position(step=0)
    model, optimizer = accelerator.prepare(model, w.adamw(model.parameters()))
    accelerator.register_for_checkpointing(position)
    accelerator.load_state()
    for step in range(position["step"], LONG):
        fault(step)
        for _ in range(2):
            with accelerator.accumulate(model):
                accelerator.backward(model(own_row() * torch.rand(()))["loss"])
                optimizer.step()
                optimizer.zero_grad()
        position["step"] += 1
        if position["step"] in (3, 6, LONG):
            accelerator.save_state()
    with patch.object(dist, "destroy_process_group"):
        accelerator.end_training()
    return w.flat(model.parameters())


class OwnDisk(ModelCheckpoint):
    def setup(self, trainer, module, stage):
        """Keeps this rank's path, which stands for its site's disk."""


class Repeating(Module):
    def training_step(self, batch):
        """A resume within an epoch would begin its batches again."""
        return self.model(own_row())["loss"]


def night_of_lightning(folder, fault):
    class Faults(lightning.Callback):
        def on_train_batch_start(self, trainer, *_):
            fault(trainer.global_step)

    module, saver = Repeating(), OwnDisk(folder, "{step}", save_last=True, every_n_train_steps=3)
    fit(folder, {}, module, "last", callbacks=[saver, Faults()], max_epochs=LONG // SAVED)
    return w.flat(module.parameters())


NIGHTS = dict(zip(RUNS, (night_of_trainer, night_of_accelerate, night_of_lightning)))


class Killed(Exception):
    pass


def disk_of(folder, sites):
    return folder / f"disk-{dist.get_rank() % sites}"


def start(folder, framework, sites, first, kill=None, sigterm=None):
    """Returns the final weights, or the exit status."""
    steps = []

    def fault(step):
        steps.append(step)
        if step == kill:
            raise Killed
        if step == sigterm and dist.get_rank() == 1:
            os.kill(os.getpid(), signal.SIGTERM)

    try:
        return NIGHTS[framework](disk_of(folder, sites), fault).tolist()
    except SystemExit as stop:
        return stop.code
    except Killed:
        scape.checkpoints._finish_saves()
        return None
    finally:
        assert steps[:1] == [first][: first < LONG]


def expected_weights(folder, framework):
    return start(folder / "uninterrupted", framework, 1, 0)


@on_cpus
@pytest.mark.parametrize("sites", [2, pytest.param(1, marks=pytest.mark.slow)])
@frameworks
def test_one_script_serves_a_sigterm_and_a_wiped_disk(launch, tmp_path, framework, sites):
    expected = launch(expected_weights, framework)
    assert launch(start, framework, sites, 0, None, 3) == [143, 143]
    # With the delay, the ranks learn of the signal a step later.
    if sites == 2:
        shutil.rmtree(tmp_path / "disk-0")
    assert launch(start, framework, sites, 5) == expected
    if framework != "Lightning":
        for site in range(sites):
            assert steps_in(tmp_path / f"disk-{site}") == [LONG]
        assert launch(start, framework, sites, LONG) == expected


def start_without_writes(folder, framework, first, lost, kill):
    """Rank 1 never writes its files of the steps from `lost` on, as if it were killed first."""
    write = Folder.write

    def unless_lost(self, key, *args):
        if key[1] < lost or dist.get_rank() == 0:
            write(self, key, *args)

    with patch.object(Folder, "write", unless_lost):
        start(folder, framework, 2, first, kill)


@on_cpus
@pytest.mark.slow
@frameworks
def test_a_half_written_checkpoint_is_passed_over_and_replaces_none(launch, framework):
    expected = launch(expected_weights, framework)
    launch(start_without_writes, framework, 0, 3, 4)
    launch(start_without_writes, framework, 0, 6, 7)
    assert launch(start, framework, 2, 3) == expected


@on_cpus
@on_ranks(2)
def test_trainer_takes_each_sites_last_folder_and_begins_anew_in_a_used_one(tmp_path):
    def kill(step):
        if step == 4:
            raise Killed

    disk, steps = disk_of(tmp_path, 2), []
    expected = night_of_trainer(disk, steps.append, resume=None)
    with pytest.raises(Killed):
        night_of_trainer(disk, kill, resume=None)
    scape.checkpoints._finish_saves()
    dist.barrier()
    if dist.get_rank() == 0:
        shutil.rmtree(disk)
    last = get_last_checkpoint(disk) if disk.exists() else None
    assert torch.equal(night_of_trainer(disk, steps.append, resume=last), expected)
    assert steps[LONG:] == [*range(3, LONG)]


@on_cpus
@on_ranks(2)
def test_trainer_trains_on_while_it_writes(tmp_path):
    go, write = threading.Event(), Folder.write

    def late(*args):
        assert go.wait(60)
        write(*args)

    def look(step):
        if step == 5:
            assert (tmp_path / "checkpoint-3/scape").is_dir() and not steps_in(tmp_path)
            dist.barrier()
            go.set()

    with patch.object(Folder, "write", late):
        night_of_trainer(tmp_path, look)
    assert [path.name for path in tmp_path.glob("checkpoint*")] == [f"checkpoint-{LONG}"]


@on_cpus
@pytest.mark.parametrize("only_model", [False, pytest.param(True, marks=pytest.mark.slow)])
@on_ranks(2)
def test_trainer_keeps_and_loads_the_best_model_at_both_sites(tmp_path, only_model):
    class Remembers(Trainer):
        def evaluate(self, *args, **kwargs):
            self.control.should_evaluate = False
            seen[self.state.global_step] = w.flat(self.model.parameters())
            return {"eval_loss": abs(self.state.global_step - 4)}

    seen, disk = {}, disk_of(tmp_path, 2)
    changes = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "max_steps": LONG}
    changes.update(load_best_model_at_end=True, save_total_limit=2, save_only_model=only_model)
    args = training_arguments(disk, **changes)
    trainer = Remembers(Regression(), args, train_dataset=rows(), eval_dataset=rows())
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    assert torch.equal(w.flat(trainer.model.parameters()), seen[4])
    assert sorted(path.name for path in disk.iterdir()) == ["checkpoint-4", f"checkpoint-{LONG}"]


def pythia():
    transformers.set_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.GPTNeoXConfig(vocab_size=32, num_hidden_layers=1, **sizes)
    return transformers.GPTNeoXForCausalLM(config)


@on_cpus
@pytest.mark.parametrize("options", [{}, WHOLE], ids=["background", "one file"])
@on_ranks(2)
def test_a_resume_has_the_weights_that_the_optimizer_was_saved_with(tmp_path, options):
    class Replaces(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, model, **_):
            model.get_output_embeddings().weight.data.fill_(7)

    def train(out, resume=None, callbacks=()):
        tokens = torch.arange(8) + torch.arange(16)[:, None]
        data = [{"input_ids": row, "labels": row} for row in tokens]
        args = training_arguments(tmp_path / out, max_steps=STEPS, save_steps=SAVED)
        trainer = Trainer(pythia(), args, None, data, callbacks=[*callbacks], scape=options)
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train(resume)
        return trainer.model

    expected, saved = w.flat(train("first").parameters()), tmp_path / f"first/checkpoint-{SAVED}"
    final = transformers.GPTNeoXForCausalLM.from_pretrained(saved.with_name(f"checkpoint-{STEPS}"))
    assert torch.equal(w.flat(final.parameters()), expected)
    assert torch.equal(w.flat(train("again", saved).parameters()), expected)
    assert train("replaced", saved, [Replaces()]).get_output_embeddings().weight.min() > 6
    if options:
        once(final.gpt_neox.save_pretrained, saved)
        with pytest.raises(ValueError, match="^scape: .* lacks the trained"):
            train("failed", saved)


@on_cpus
@on_ranks(2)
def test_accelerate_with_folders_that_the_script_names(tmp_path):
    def prepared(**options):
        accelerator, model = Accelerator(scape={"total_steps": 99, **options}), Regression()
        return accelerator, *accelerator.prepare(model, w.adamw(model.parameters()))

    def step():
        accelerator.backward(model(own_row())["loss"])
        optimizer.step()
        optimizer.zero_grad()

    for name, steps in ("state", 3), ("state", 1), ("other/best", 1):  # Each is a new job.
        accelerator, model, optimizer = prepared()
        for _ in range(steps):
            step()
            accelerator.save_state(tmp_path / name)
    once(os.rename, tmp_path / "other/best", tmp_path / "best")
    expected = w.flat(model.parameters())
    for name in "best", "state", "state":
        step()
        accelerator.load_state(tmp_path / name)
        assert torch.equal(w.flat(model.parameters()), expected)

    os.kill(os.getpid(), signal.SIGTERM)
    step()
    with pytest.raises(SystemExit, match="143"):
        step()
    assert steps_in(tmp_path / "state") == [2]
    with pytest.raises(TypeError, match="^scape: consolidate_checkpoints is 'yes'"):
        prepared(consolidate_checkpoints="yes")


def expect_resume(folder, checkpoint, expected):
    module = Module()
    fit(folder, {}, module, checkpoint, callbacks=None, enable_checkpointing=False)
    assert torch.equal(w.flat(module.parameters()), expected)


@on_ranks(2)
def test_after_fit_a_lightning_checkpoint_is_one_file(tmp_path):
    module, saver = Module(), ModelCheckpoint(tmp_path / "run", "{step}", save_top_k=-1)
    with patch.object(scape.SparseAdamW, "consolidate_state_dict", side_effect=AssertionError):
        trainer = fit(tmp_path, {}, module, callbacks=saver)
    trainer.save_checkpoint(tmp_path / "run/later.ckpt")
    trainer.save_checkpoint(f"file://{tmp_path}/run/url.ckpt")
    assert sorted(os.listdir(tmp_path / "run")) == [
        f"{name}.ckpt" for name in ("later", "step=2", "step=4", "url")
    ]
    once(shutil.move, tmp_path / "run" / f"step={SAVED}.ckpt", tmp_path / "moved.ckpt")
    expect_resume(tmp_path, tmp_path / "moved.ckpt", w.flat(module.parameters()))

    RUNS["Lightning"][0](tmp_path / "limited", APART, keep=1)
    assert sorted(os.listdir(tmp_path / "limited")) == ["step=4.ckpt", "step=4.ckpt.scape"]


class OwnIO(TorchCheckpointIO):
    pass


@pytest.mark.slow
@on_ranks(2)
def test_lightning_consolidates_for_a_plugin_and_warns_of_a_large_state(tmp_path):
    with (
        patch.object(lightning_checkpoints, "LARGE_STATE_BYTES", 0),
        patch.object(lightning_checkpoints, "rank_zero_warn") as warn,
    ):
        fit(tmp_path, {}, Module(), callbacks=ModelCheckpoint(tmp_path / "one"), plugins=OwnIO())
    assert "consolidate_checkpoints=False" in warn.call_args.args[0]
    assert len([*tmp_path.rglob("*.ckpt")]) == 1 and not steps_in(tmp_path)
