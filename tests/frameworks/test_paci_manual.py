# SPDX-License-Identifier: Apache-2.0
"""Runs the commands and the program of docs/examples/paci.md as a user would."""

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
PAGE = "examples/paci.md"


def shell(commands, folder):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "CUDA_VISIBLE_DEVICES": ""}
    done = subprocess.run(
        ["sh", "-ec", commands], cwd=folder, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert "scape:" not in done.stderr
    return done.stdout


def commands_with(text):
    (block,) = (b for b in manual_blocks(PAGE, "sh") if text in b.code)
    return block


def losses_in(log):
    return [float(loss) for loss in re.findall(r"loss (\S+)", log)]


def test_training_and_resuming(tmp_path):
    training = commands_with("train_llama.py")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    log = shell(training.code, tmp_path)
    print(log)
    whole, resumed = losses_in(log)[:10], losses_in(log)[10:]
    assert (round(whole[0]), round(whole[-1])) == (5, 3)
    assert resumed == whole[5:]
    assert log.count("stage 0: drift 1, bound 1") == log.count("stage 1: drift 0, bound 0") == 2


def test_the_program(tmp_path):
    (program,) = manual_blocks(PAGE, "python")
    (tmp_path / "pipeline.py").write_text(program.code)
    for name in ("paci_schedule.py", "llama_stage.py"):
        shutil.copy(ROOT / "examples" / "pytorch" / "paci" / name, tmp_path)
    (command,) = re.findall(r"`(torchrun .* pipeline\.py)`", program.page.read_text("utf-8"))
    losses = losses_in(shell(command, tmp_path))
    assert len(losses) == 20 and losses[-1] < losses[0] / 2


def test_the_benchmark_runs():
    """At a size that makes its figures meaningless."""
    benchmark = commands_with("bench.paci")
    small = "--stages 2 --windows 2 --micro-batches 4 --forward-ms 1 --width 64 --tokens 128"
    log = shell(f"{benchmark.code.split('#')[0]} {small}", ROOT)
    rows = [line.split() for line in log.splitlines() if not line.startswith("window")]
    assert [len(row) for row in rows] == [5, 6, 6]
