# SPDX-License-Identifier: Apache-2.0
"""Runs the commands and programs of docs/examples/paci.md and rotation.md as a user would."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from manual_blocks import ROOT, manual_blocks

pytestmark = pytest.mark.slow
PAGE, ROTATION = "examples/paci.md", "examples/rotation.md"


def shell(commands, folder):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "CUDA_VISIBLE_DEVICES": ""}
    done = subprocess.run(
        ["sh", "-ec", commands], cwd=folder, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("scape:") == done.stderr.count("scape: the sparsity warm-up has ended")
    return done.stdout


def commands_with(text, page=PAGE):
    (block,) = (b for b in manual_blocks(page, "sh") if text in b.code)
    return block


def losses_in(log):
    return [float(loss) for loss in re.findall(r"loss (\S+)", log)]


@pytest.mark.parametrize("page", [PAGE, ROTATION])
def test_training_and_resuming(tmp_path, page):
    training = commands_with("train_llama.py", page)
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    log = shell(training.code, tmp_path)
    print(log)
    whole, resumed = losses_in(log)[:10], losses_in(log)[10:]
    assert whole[0] > 4 and whole[-1] < (3 if page == PAGE else 3.5)
    assert resumed == whole[5:]
    assert log.count("stage 0: drift 1, bound 1") == log.count("stage 1: drift 0, bound 0") == 2


def test_rotation_without_a_pipeline(tmp_path):
    (tmp_path / "alone.py").write_text(manual_blocks(ROTATION, "python")[0].code)
    shutil.copy(ROOT / "examples" / "pytorch" / "paci" / "rotated_adam.py", tmp_path)
    losses = losses_in(shell("python alone.py", tmp_path))
    assert losses[-1] < losses[0] / 10


@pytest.mark.parametrize("rotates", [False, True])
def test_the_program(tmp_path, rotates):
    (program,) = manual_blocks(PAGE, "python")
    code, files = program.code, ["paci_schedule.py", "llama_stage.py"]
    if rotates:
        code, count = re.subn(r"opt = .*\n.*", manual_blocks(ROTATION, "python")[1].code, code)
        assert count == 1
        files += ["rotated_adam.py", "sharded_optimizer.py"]
    (tmp_path / "pipeline.py").write_text(code)
    for name in files:
        shutil.copy(ROOT / "examples" / "pytorch" / "paci" / name, tmp_path)
    (command,) = re.findall(r"`(torchrun .* pipeline\.py)`", program.page.read_text("utf-8"))
    losses = losses_in(shell(command, tmp_path))
    assert len(losses) == 20 and losses[-1] < losses[0] / 2


def test_the_benchmark_runs():
    """At a size that makes its figures meaningless."""
    benchmark = commands_with("bench.paci", ROOT / "bench/studies/README.md")
    small = "--stages 2 --windows 2 --micro-batches 4 --forward-ms 1 --width 64 --tokens 128"
    log = shell(f"{benchmark.code.split('#')[0]} {small}", ROOT)
    rows = [line.split() for line in log.splitlines() if not line.startswith("window")]
    assert [len(row) for row in rows] == [5, 6, 6]
