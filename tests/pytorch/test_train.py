# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

import csv
import os
import runpy
import subprocess
import sys
from pathlib import Path

import machine
import pytest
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
def test_it_does_with_the_recipe(ranks, tmp_path):
    log, recipe = tmp_path / "log.csv", "--damping 8 --delay 1 --lr 1e-2 --steps 120"
    ranks(2, run_script, "--out", str(log), *recipe.split())
    expect_learned(log)
