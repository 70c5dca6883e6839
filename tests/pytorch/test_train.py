# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

import contextlib
import csv
import functools
import io
import os
import runpy
import subprocess
import sys
from pathlib import Path

import machine
import pytest
import torch
import torch.distributed as dist
from forking import need_gpus

script = str(Path(__file__).parents[2] / "examples" / "pytorch" / "train.py")
small = machine.size(
    "--steps 60 --evaluate-every 30 --layers 1 --width 64 --context 64 --lr 3e-3",
    emulated="--steps 30 --evaluate-every 30 --layers 1 --width 16 --context 16 --lr 5e-2",
).split()


def expect_learned(log: Path) -> None:
    start, *_, end = csv.DictReader(log.open())
    assert float(end["loss"]) < 0.7 * float(start["loss"])
    assert float(end["bytes"]) > 0


def test_the_trainer_learns(tmp_path, device_type):
    if device_type == "cuda":
        need_gpus(2)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc_per_node=2"]
    log = tmp_path / "log.csv"
    env = {**os.environ, **machine.environment(device_type)}
    subprocess.run([*torchrun, script, *small, "--out", log], env=env, check=True, timeout=300)
    expect_learned(log)


def run_script(*options: str) -> None:
    dist.init_process_group = dist.destroy_process_group = lambda *_: None  # there is one
    os.environ.update(LOCAL_RANK=str(dist.get_rank()), LOCAL_WORLD_SIZE=str(dist.get_world_size()))
    sys.argv = [script, *small, *options]
    runpy.run_path(script, run_name="__main__")


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["scape-adams", "ddp-adamw"])
def test_it_does_with_other_options(ranks, tmp_path, optimizer):
    log = tmp_path / "log.csv"
    ranks(2, run_script, "--out", str(log), "--optimizer", optimizer, "--wire", "float8")
    expect_learned(log)


@pytest.mark.slow
def test_it_does_with_two_nodes_and_blocks(ranks, tmp_path):
    log = tmp_path / "log.csv"
    ranks(4, run_script, "--out", str(log), "--ranks-per-node", "2", "--block-length", "8")
    expect_learned(log)


@pytest.mark.slow
@pytest.mark.gloo_only("test_damping.py has GPUs")
@pytest.mark.parametrize("flags", ["--accumulate 2", "--recipe slow_links", "--damping 8 --delay 1"])
def test_it_does_with_delayed_steps(ranks, tmp_path, flags):
    log = tmp_path / "log.csv"
    ranks(2, run_script, "--out", str(log), "--lr=1e-2", "--steps=120", *flags.split())
    expect_learned(log)


UNDAMPED = {"damping": 0, "ramp_steps": 100}
OPTIONS_OF_FLAGS = {
    "": {"recipe": "recommended"},
    "--density 0.04": {"recipe": "recommended", "density": 0.04},
    "--recipe slow_links --delay 0": {"recipe": "slow_links", "delay": 0},
    "--damping 8 --delay 1": {"damping": 8, "delay": 1},
    "--delay 1": {**UNDAMPED, "delay": 1},
    "--density 1": {**UNDAMPED, "density": 1},
    "--recipe none": UNDAMPED,
    "--optimizer scape-adams": UNDAMPED,
}


@pytest.mark.parametrize("flags", OPTIONS_OF_FLAGS)
def test_the_recipe_is_the_default_unless_flags_choose(flags):
    train = runpy.run_path(script)
    options = train["sparse_options"](train["parse"](flags.split()))
    assert options == OPTIONS_OF_FLAGS[flags]


def test_a_recipe_for_ddp_is_refused(capsys):
    with pytest.raises(SystemExit, match="2"):
        runpy.run_path(script)["parse"](["--recipe=recommended", "--optimizer=ddp-adamw"])
    assert "error: --recipe" in capsys.readouterr().err


def change_in_three_steps(shares: list[int] | None) -> torch.Tensor:
    train = runpy.run_path(script)
    exact = "--micro-batches 4 --density 1 --wire float32 --layers 1 --width 16 --context 16"
    training = train["Training"](train["parse"]([script, *exact.split()]), machine.device())
    optimizer = training.optimizer
    optimizer.micro_batches = functools.partial(optimizer.micro_batches, shares=shares)
    before = training.network.tokens.weight.detach().clone()
    for _ in range(3):
        training.step()
    assert optimizer.report()["micro_batches_0"] == (shares or [2])[0]
    return (training.network.tokens.weight.detach() - before).cpu()


def compare_divisions() -> None:
    by_speed, fixed = map(change_in_three_steps, (None, [1, 3]))
    assert (by_speed - fixed).norm() < 1e-3 * fixed.norm()


@pytest.mark.gloo_only("only the script's data order is under test")
def test_the_division_of_micro_batches_does_not_change_the_training(ranks):
    ranks(2, compare_divisions)


@pytest.mark.parametrize("words", ["0", "4 --optimizer ddp-adamw", "4 --accumulate 2"])
def test_micro_batches_that_cannot_be_divided_are_refused(capsys, words):
    with pytest.raises(SystemExit, match="2"):
        runpy.run_path(script)["parse"](["--micro-batches", *words.split()])
    assert "error: --micro-batches" in capsys.readouterr().err


def time_steps() -> list[str]:
    dist.init_process_group = dist.destroy_process_group = lambda *_: None  # there is one
    os.environ.update(LOCAL_RANK=str(dist.get_rank()), LOCAL_WORLD_SIZE="2")
    sizes = "--steps 7 --log-every 4 --layers 1 --width 16 --synchronize-device"
    sys.argv = [str(Path(script).with_name("time_steps.py")), *sizes.split()]
    torch.manual_seed(0)
    with contextlib.redirect_stdout(io.StringIO()) as out:
        runpy.run_path(sys.argv[0], run_name="__main__")
    return out.getvalue().splitlines()


def test_the_timed_loop_logs_the_mean_loss(ranks):
    (*lines, last), others = ranks(2, time_steps)
    steps, losses = ([float(line.split()[i]) for line in lines] for i in (1, 3))
    assert steps == [4, 7] and 5 < losses[1] < losses[0] < 6  # ln 256 is 5.5
    assert "in flight" in last and not others
