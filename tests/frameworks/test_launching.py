# SPDX-License-Identifier: Apache-2.0
"""Runs the commands of docs/pytorch/launching.md on this machine, with stand-ins for Slurm."""

import os
import re
import socket
import subprocess
import sys

import pytest
from manual_blocks import ROOT, manual_blocks

pytestmark = pytest.mark.slow  # every torchrun and every worker imports torch

PAGE = "pytorch/launching.md"
STAND_INS = {
    "scontrol": '[ "$*" = "show hostnames $SLURM_JOB_NODELIST" ] && printf "localhost\\nother\\n"',
    "srun": """
        [ "$1 $2" = "--ntasks=$SLURM_JOB_NUM_NODES --kill-on-bad-exit=1" ] || exit 1
        shift 2
        for node in $(seq "$SLURM_JOB_NUM_NODES"); do "$@" & tasks="$tasks $!"; done
        for task in $tasks; do wait "$task"; done""",
    # Unlike a kill, timeout's signal lets torchrun end its workers.
    "torchrun": f'exec timeout 300 "{sys.executable}" -m torch.distributed.run "$@"',
}


def shell_block(text):
    """The one block with this text, on a free port."""
    (code,) = [block.code for block in manual_blocks(PAGE, "sh") if text in block.code]
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return re.sub(r"\b29[45]00\b", str(probe.getsockname()[1]), code).rstrip()


@pytest.fixture
def start(tmp_path):
    """Starts a script in a folder like the reader's."""
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    for name, body in STAND_INS.items():
        (tmp_path / name).write_text(f"#!/bin/sh -e\n{body}\n")
        (tmp_path / name).chmod(0o755)
    environment = {**os.environ, "CUDA_VISIBLE_DEVICES": ""}
    environment["PATH"] = f"{tmp_path}{os.pathsep}{environment['PATH']}"
    environment.pop("SLURM_GPUS_ON_NODE", None)

    def run(script, *arguments, **variables):
        return subprocess.Popen(
            ["bash", "-c", script, "job", *arguments],
            cwd=tmp_path,
            env={**environment, **{name: str(value) for name, value in variables.items()}},
            stdout=subprocess.PIPE,
            text=True,
        )

    return run


def output_of(*processes):
    output = "".join(process.communicate()[0] for process in processes)
    assert [process.returncode for process in processes] == [0] * len(processes), output
    return output


@pytest.mark.parametrize("flag", ["--node-rank", "--rdzv-id=run-1"], ids=["static", "c10d"])
def test_torchrun_trains_on_two_nodes(flag, start):
    command = shell_block(flag) + " --steps 20 --layers 1 --width 32 --context 16"
    output = output_of(*[start(command, HEAD="127.0.0.1", NODE=n, GPUS=1) for n in range(2)])
    first, last = map(float, re.findall(r"loss (\S+)", output))
    assert last < first


def test_the_job_resumes_after_a_failure_and_on_fewer_nodes(start, tmp_path):
    (block,) = (block for block in manual_blocks(PAGE, "python") if block.script)
    script, checkpoints = tmp_path / block.script, tmp_path / "checkpoints"

    def submit(nodes):
        slurm = {"SLURM_JOB_NUM_NODES": nodes, "SLURM_JOB_NODELIST": "list", "SLURM_JOB_ID": 7}
        output = output_of(start(shell_block("#SBATCH"), block.script, **slurm))
        found = re.findall(r"rank (\d): steps (\d+ to \d+), loss (\d\.\d+)", output)
        return {(int(rank), steps): float(loss) for rank, steps, loss in found}

    failure = "    assert (step, start, dist.get_rank()) != (70, 0, 1)\n"
    script.write_text(block.code.replace("    opt.step()\n", failure + "    opt.step()\n"))
    losses = submit(2)
    assert set(losses) == {(rank, steps) for rank in (0, 1) for steps in ("0 to 50", "50 to 100")}
    assert losses[0, "50 to 100"] < losses[0, "0 to 50"] / 4

    script.write_text(block.code)
    (checkpoints / "100" / ".metadata").unlink()  # as after a kill during that save
    fewer = submit(1)
    assert set(fewer) == {(0, "50 to 100")}
    assert fewer[0, "50 to 100"] < losses[0, "0 to 50"] / 4
