# SPDX-License-Identifier: Apache-2.0
"""Runs the commands of the guide and of docs/pytorch/launching.md on this machine, with stand-ins
for Slurm."""

import os
import re
import shutil
import socket
import subprocess
import sys

import pytest
import torch
import wireguard_sites
from emulated_hosts import launcher
from forking import need_gpus
from manual_blocks import ROOT, manual_blocks
from safetensors.torch import load_file

pytestmark = pytest.mark.slow  # every torchrun and every worker imports torch

COMMANDS = [b.code for p in ("guide.md", "pytorch/launching.md") for b in manual_blocks(p, "sh")]
COMPARISON, SCRIPT = (block.code for block in manual_blocks("guide.md", "python"))
ON_NODES = "--max-restarts=10 my_train.py"
STAND_INS = {
    "scontrol": '[ "$*" = "show hostnames $SLURM_JOB_NODELIST" ] && printf "localhost\\nother\\n"',
    "srun": """
        [ "$1 $2" = "--ntasks=$SLURM_JOB_NUM_NODES --kill-on-bad-exit=1" ] || exit 1
        shift 2
        for node in $(seq "$SLURM_JOB_NUM_NODES"); do
          SLURM_NODEID=$((node - 1)) "$@" & tasks="$tasks $!"
        done
        for task in $tasks; do wait "$task"; done""",
    # Unlike a kill, timeout's signal lets torchrun end its workers.
    "torchrun": f'exec timeout 300 "{sys.executable}" -m torch.distributed.run "$@"',
    "python": f'exec timeout 300 "{sys.executable}" "$@"',
}


def shell_block(text):
    """The one block with this text, on a free port."""
    (code,) = [code for code in COMMANDS if text in code]
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return re.sub(r"\b29[45]00\b", str(probe.getsockname()[1]), code).rstrip()


@pytest.fixture
def start(tmp_path):
    """Starts a script in a folder like the reader's."""
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    (tmp_path / "my_train.py").write_text(SCRIPT)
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


def losses_in(output):
    found = re.findall(r"step (\d+): loss (\d\.\d+)", output)
    return {int(step): float(loss) for step, loss in found}


def same_weights(first, second):
    return all(map(torch.equal, torch.load(first).values(), torch.load(second).values()))


def test_the_guides_comparison_prints_and_draws(start, tmp_path):
    (tmp_path / "my_compare.py").write_text(COMPARISON)
    header, _, *rows = output_of(start(f'"{sys.executable}" my_compare.py')).splitlines()
    assert "validation loss" in header and len(rows) == 11 and rows[-1].count(" to ") == 3
    step, adamw, sparse = (float(cell.split()[0]) for cell in rows[-1].split("|")[1:4])
    assert step == 400 and adamw < 0.01 and sparse < 0.01
    assert (tmp_path / "losses.png").stat().st_size > 0


def test_the_guides_script_trains_and_resumes_bitwise(start, tmp_path):
    first = output_of(start(shell_block("# the loss falls")))
    assert losses_in(first)[200] < 0.01 and first.count("density 0.11") == 6
    more = shell_block("my_train.py --steps 400")
    assert min(losses_in(output_of(start(more)))) == 225
    (tmp_path / "model.pt").rename(tmp_path / "resumed.pt")
    assert min(losses_in(output_of(start(f"rm -r checkpoints && {more}")))) == 25
    assert same_weights(tmp_path / "model.pt", tmp_path / "resumed.pt")
    output_of(start(shell_block("scape.export")))
    exported = load_file(tmp_path / "model.safetensors")
    assert all(torch.equal(exported[k], t) for k, t in torch.load(tmp_path / "model.pt").items())


@pytest.mark.gpu_only
def test_the_guides_script_trains_and_resumes_on_gpus(start, tmp_path, device_type):
    """For the emulator, the model is narrower and the runs are shorter than the guide's."""
    need_gpus(2)
    (tmp_path / "my_train.py").write_text(SCRIPT.replace("1024", "32"))
    gpus = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1")
    command = shell_block("my_train.py --steps 400")
    first, resumed = (
        losses_in(output_of(start(command.replace("400", steps), CUDA_VISIBLE_DEVICES=gpus)))
        for steps in ("100", "125")
    )
    assert list(resumed) == [125] and resumed[125] < first[100] < first[75] < first[25]
    devices = set()
    torch.load(tmp_path / "model.pt", lambda storage, device: devices.add(device) or storage)
    assert devices == {"cuda:0"}


def test_each_of_two_sites_restarts_alone(start, tmp_path):
    for site in range(2):
        (tmp_path / f"site-{site}").mkdir()
        (tmp_path / f"site-{site}" / "my_train.py").write_text(SCRIPT)
    command = "cd site-$NODE && " + shell_block(ON_NODES)
    output = output_of(*[start(command, HEAD="127.0.0.1", NODE=n, GPUS=2) for n in range(2)])
    assert losses_in(output)[200] < 0.01
    alone = losses_in(output_of(start("cd site-1 && " + shell_block("my_train.py --steps 400"))))
    assert min(alone) == 225 and alone[400] < losses_in(output)[200]


def test_sites_train_save_and_resume_over_wireguard(start, tmp_path, record_property):
    """The sites share no folder. One has lost its checkpoints before the second start."""

    def on_both(more):
        command = "mkdir -p $NODE && cd $NODE && $ENTER env -u GLOO_SOCKET_IFNAME "
        command += shell_block(ON_NODES)
        command = command.replace("my_train.py", f"../my_train.py {more}")
        both = {"HEAD": wireguard_sites.HEAD, "GPUS": 1, "SCAPE_SECRET": "of this test"}
        hosts = enumerate(" ".join(launcher(h)) for h in wireguard_sites.NODES)
        return losses_in(output_of(*[start(command, NODE=n, ENTER=e, **both) for n, e in hosts]))

    with wireguard_sites.two_sites(tmp_path, "100mbit:20ms"):
        first = on_both("--steps 100")
        shutil.rmtree(tmp_path / "0" / "checkpoints")
        resumed = on_both("--steps 125")
        record_property("the tunnel's bytes", f"{wireguard_sites.overhead():.3f} times")
    assert list(resumed) == [125] and resumed[125] < first[100] < first[25]


@pytest.mark.parametrize("flag", ["for optimizer in", "--rdzv-id=run-1"], ids=["static", "c10d"])
def test_torchrun_trains_on_two_nodes(flag, start):
    small = "--steps 20 --layers 1 --width 32 --context 16"
    command = re.sub(r"(examples/pytorch/train.py.*)", rf"\1 {small}", shell_block(flag))
    output = output_of(*[start(command, HEAD="127.0.0.1", NODE=n, GPUS=1) for n in range(2)])
    losses = [*map(float, re.findall(r"loss (\S+)", output))]
    assert len(losses) == (6 if "for" in flag else 2)
    assert all(last < first for first, last in zip(losses[::2], losses[1::2]))


def test_the_job_resumes_after_a_failure_and_on_fewer_nodes(start, tmp_path):
    script = tmp_path / "my_train.py"

    def submit(nodes):
        slurm = {"SLURM_JOB_NUM_NODES": nodes, "SLURM_JOB_NODELIST": "list"}
        return output_of(start(shell_block("#SBATCH"), script.name, **slurm))

    fail_once = "    if (step, rank) == (135, 1) and not os.path.exists('failed'):\n"
    fail_once += "        open('failed', 'w'), os._exit(1)\n"
    script.write_text(SCRIPT.replace("    opt.step()\n", fail_once + "    opt.step()\n"))
    output = submit(2)
    assert [output.count(f"step {step}:") for step in (100, 125, 150)] == [1, 2, 1]
    assert losses_in(output)[200] < 0.01

    (part,) = tmp_path.glob("checkpoints/*.step-200.part-1-*")
    part.unlink()  # as after a kill during that save
    fewer = losses_in(submit(1))
    assert min(fewer) == 125 and fewer[200] < 0.01
