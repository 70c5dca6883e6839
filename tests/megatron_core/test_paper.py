# SPDX-License-Identifier: Apache-2.0
"""bench/paper without training: the dry run, the refusals, Slurm's jobs and the report."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from manual_blocks import ROOT, manual_blocks
from scape import _core

sys.path.append(str(ROOT))

from bench.paper import arguments, launch, log, models, node, runs, tokens  # noqa: E402
from bench.paper.__main__ import main  # noqa: E402

DAMPED = "adamw-0.1-float4-damped"
PAPERS_RUNS = "--densities dense 0.1 0.01"
# `python` only notes how it was called. sbatch runs the job at once, and srun one task.
STAND_INS = {
    "python": 'echo "$*" >>"$CALLS"; case "$*" in *"${FAILING:-none}"*) echo why; exit 2; esac',
    "sbatch": """
        echo "sbatch $*" >>"$CALLS"
        [ "$1" != --account=unknown ] || { echo 'Invalid account' >&2; exit 1; }
        for script; do :; done
        SLURM_JOB_ID=7 SLURM_JOB_NODELIST=list bash "$script" >&2 || true
        echo 'Submitted batch job 7'""",
    "scontrol": '[ "$*" = "show hostnames list" ] && printf "localhost\\nother\\n"',
    "srun": 'echo "srun $1" >>"$CALLS"; shift 2; "$@"',
}


@pytest.fixture
def paper(tmp_path, monkeypatch, capfd):
    """Runs the script with the stand-ins and a large disk, in a folder whose name needs quotes."""
    for name, body in STAND_INS.items():
        (tmp_path / name).write_text(f"#!/bin/sh -e\n{body}\n")
        (tmp_path / name).chmod(0o755)
    calls, out = tmp_path / "calls", tmp_path / "the runs"
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("CALLS", str(calls))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1 << 40))
    monkeypatch.chdir(tmp_path)
    tokens.write_tokens("text", [[1, 2, 31999]] * 1000)

    def run(line):
        calls.write_text("")
        python = [] if "--report" in line else ["--python", "python"]
        try:
            status = main(["--out", str(out), *python, *shlex.split(line)])
        except SystemExit as end:
            status = end.code
        printed, errors = capfd.readouterr()
        called = calls.read_text().splitlines()
        return SimpleNamespace(status=status, printed=printed, errors=errors, calls=called)

    run.out = out
    return run


def test_the_models_have_their_known_sizes():
    """Megatron's GPT-345M, and the count in the authors' logs."""
    assert (models.GPT.parameters, models.LLAMA.parameters) == (354_871_296, 513_590_784)


def test_the_manual_has_valid_commands_and_the_dry_runs_estimates(paper):
    page = "results/paper.md"
    code = "".join(block.code for block in manual_blocks(page, "sh")).replace("\\\n", "")
    for line in code.splitlines():
        if "-m bench.paper" in line:
            arguments.parse(shlex.split(line.partition("bench.paper")[2], comments=True))
    (estimates,) = manual_blocks(page, "text")
    assert estimates.code in paper("--dry-run --slurm").printed


@pytest.mark.parametrize("cluster", ["", "--slurm"])
def test_a_dry_run_prints_all_eight_commands_and_starts_nothing(paper, cluster):
    dry = paper(f"--dry-run {cluster} --llama-data text")
    assert (dry.status, dry.calls, paper.out.exists()) == (0, [], False)
    assert "DataError: gpt-345m needs --gpt-data" in dry.errors
    commands = [line for line in dry.printed.splitlines() if "bench.paper.worker" in line]
    assert len(commands) == 8 and all("--train-iters 100000 " in line for line in commands)
    assert " null --num-layers 24 --hidden-size 1024 " in commands[1]
    assert '"density": 0.01, "wire": "float4", "ramp_steps": 10000' in commands[7]
    assert "--global-batch-size 1024 --micro-batch-size 16 " in commands[7]


def store_damped_run(out):
    """As 0.6.0 did, beside a dense run."""
    settings = json.loads((out / "llama-500m/dense" / runs.SETTINGS).read_text())
    settings["sparse"] = {"optimizer": "adamw", "density": 0.1, "wire": "float4", "ramp_steps": 0}
    settings["sparse"].update(ramp_power=1.0, damping=8, delay=1)
    (folder := out / "llama-500m" / DAMPED).mkdir()
    (folder / runs.SETTINGS).write_text(json.dumps(settings))


def test_the_recommended_run_comes_first_and_has_the_dense_runs_hyperparameters(paper):
    line = "--slurm --models llama --llama-data text"
    calls = paper(f"{line} --optimizer adams --wire float8 --ramp-steps 5").calls
    first, dense, *_ = [call for call in calls if "bench.paper.worker" in call]
    start, end = first.index("{"), first.index("}") + 1
    options = {"optimizer": "adamw", "recipe": "recommended", "ranks_per_node": 1}
    assert json.loads(first[start:end]) == options
    flags = first[end:].replace("llama-500m/recommended", "llama-500m/dense")
    assert flags == dense.partition(" null")[2] and "--lr 0.0003 " in flags
    for flag in ("--optimizer adams", "--wire float8", "--ramp-steps 5"):
        assert f"{flag.split()[0]} needs a " in paper(f"--densities recommended {flag}").errors

    store_damped_run(paper.out)
    assert paper("--report").status == 0
    report = (paper.out / "report.md").read_text(encoding="utf-8")
    rows = [row for row in report.splitlines() if "| 0 of 100000 |" in row]
    assert [row.split()[1] for row in rows[:2]] == ["recommended", "dense"] and len(rows) == 5
    assert rows[0].endswith("| – |")  # The paper has no such run.


def test_a_recommended_run_of_an_earlier_release_keeps_its_settings(paper):
    line = "--slurm --models llama --llama-data text --densities recommended"
    assert paper(line).status == 0
    stored = paper.out / "llama-500m/recommended" / runs.SETTINGS
    settings = json.loads(stored.read_text())
    del settings["sparse"]["recipe"]
    stored.write_text(json.dumps(settings))
    *_, call = (call for call in paper(line).calls if "bench.paper.worker" in call)
    assert '"ramp_steps": 0, "ramp_power": 1.0, "damping": 8, "delay": 1' in call


def test_a_stored_run_resumes_by_its_name_with_its_own_settings(paper):
    line = "--slurm --models llama --llama-data text --densities"
    assert "holds no run" in paper(f"{line} {DAMPED}").errors
    assert paper(f"{line} dense").status == 0
    store_damped_run(paper.out)
    printed = paper(f"--dry-run {line} {DAMPED}").printed
    assert "llama-500m/adamw-0.1-float4-damped" in printed and '"damping": 8, "delay": 1' in printed
    assert "--lr 0.00045 --min-lr 4.5e-05 " in printed and "--adam-beta1 0.97 " in printed
    assert "--ramp-steps needs a density" in paper(f"--densities {DAMPED} --ramp-steps 5").errors


def test_only_several_nodes_average_densely_within_each(paper):
    assert '"ranks_per_node": 1}' in paper("--dry-run").printed
    assert '"ranks_per_node": 4}' in paper("--dry-run --slurm --nodes 2 --gpus-per-node 4").printed


@pytest.mark.parametrize(
    "line, message",
    [
        ("--models gpt", "DataError: gpt-345m needs --gpt-data: OpenWebText"),
        ("--models gpt --gpt-data text.bin", "text.bin.idx (No such file or directory)"),
        ("--models gpt --gpt-data few", "lists 9 documents"),
        ("--models gpt --gpt-data cut", "cut.bin has 10 bytes, but its index lists 54"),
        ("--models gpt --gpt-data other", "other.idx is not Megatron's index"),
        ("--models llama --llama-data few", "has the token id 50256, but llama-500m's"),
        ("--gpus-per-node 3", "SettingsError: gpt-345m's batch of 512 is no multiple of 3 GPUs"),
        ("--tiny --gpus-per-node 1", "SettingsError: one GPU has nothing to synchronize"),
        ("--tiny --stop 6", "SettingsError: --stop 6 is not before the last step, 6"),
        ("--tiny --ramp-steps 7", "SettingsError: --ramp-steps 7 is more than the run's 6 steps"),
        ("--tiny --megatron-flags=--lr=1", "SettingsError: --megatron-flags has --lr,"),
        ("--tiny --slurm --sbatch=-N4", "SlurmError: --sbatch has -N,"),
        ("--tiny --out text.bin/runs", "text.bin is not a writable folder"),
        ("--tiny --python missing", "PackageError: cannot run missing"),
        ("--slurm --densities .1 .2 .3 .4 .5", "has 1.0 TiB free, but the runs need about 1.2 TiB"),
        ("--nodes 2", "--nodes needs --slurm"),
        ("--sbatch=--time=1", "--sbatch needs --slurm"),
        ("--densities dense 1 --wire float8", "--wire needs a density below 1"),
        ("--densities 0", "0 is not above 0"),
        ("--tiny --gpt-data text", "--gpt-data needs gpt in --models, and no --tiny"),
        ("--report --models gpt", "--models does not go with --report"),
        ("--report", "has no runs"),
    ],
)
def test_a_refusal_names_its_cause_and_writes_nothing(paper, line, message):
    for prefix in ("few", "cut"):
        tokens.write_tokens(prefix, [[1, 2, 50256]] * 9)
    os.truncate("cut.bin", 10)
    Path("other.idx").write_bytes(bytes(99))
    refused = paper(line)
    assert (refused.status, paper.out.exists()) == (2, False)
    assert message in refused.errors


def test_a_node_names_what_it_lacks(monkeypatch):
    gpus = [(9, 96, "GH200"), (8, 40, "A100"), (7, 32, "V100")]
    gpus = [SimpleNamespace(major=m, total_memory=size << 30, name=name) for m, size, name in gpus]
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 3)
    monkeypatch.setattr(torch.cuda, "get_device_properties", gpus.__getitem__)
    monkeypatch.setattr(_core, "device_problem", lambda: "")
    assert not list(node.unfit_devices(1, 72 << 30))
    count, memory, age = map(str, node.unfit_devices(4, 72 << 30))
    assert "sees 3 GPUs" in count and "V100" in age and "no bfloat16" in age
    assert "A100" in memory and "has 40.0 GiB, but a run needs about 72.0 GiB" in memory

    assert not list(node.missing_packages("local"))
    find = node.find_spec
    absent = "matplotlib", "transformer_engine"
    monkeypatch.setattr(node, "find_spec", lambda name: None if name in absent else find(name))
    plots, engine = map(str, node.missing_packages("transformer_engine"))
    assert "has no matplotlib" in plots and "--transformer-impl local" in engine


def test_a_failure_ends_the_runs_on_this_node(paper, monkeypatch):
    monkeypatch.setenv("FAILING", "bench.paper.node")
    assert (paper("--tiny").status, paper.out.exists()) == (2, False)
    monkeypatch.setenv("FAILING", "bench.paper.worker")
    failed = paper("--tiny")
    assert failed.status == 1 and sum("worker" in call for call in failed.calls) == 1
    assert "why\nbench.paper: gpt-tiny/recommended failed with exit code 2" in failed.errors
    with launch.owning(runs.stored_runs(paper.out)[0]):
        assert "another process is training" in paper("--tiny").errors
    assert "have seed 1234, not 5. Repeat their flags" in paper("--tiny --seed 5").errors


def test_slurm_gets_a_job_for_each_unfinished_run(paper, monkeypatch):
    line = f"--slurm --models llama --llama-data text {PAPERS_RUNS} --sbatch='-A lab'"
    first = paper(line)
    login, *jobs = first.calls
    assert first.status == 0 and first.printed.count("Submitted batch job 7") == 3
    assert login == "-m bench.paper.node --transformer-impl transformer_engine"
    dense, tenth, _ = runs.stored_runs(paper.out)
    submit, srun, check, _, train, report = jobs[:6]
    assert (submit, srun) == (f"sbatch -A lab {dense.folder}/job.sh", "srun --ntasks=32")
    assert "--gpus 1 --bytes " in check and report == f"-m bench.paper --report --out {paper.out}"
    assert "--nnodes=32 --nproc-per-node=1 " in train and "=localhost:29400 --rdzv-id=7 " in train

    (dense.folder / runs.FINISHED).touch()
    tenth.checkpoints.mkdir()
    tenth.tracker.write_text("2000")
    assert paper(line).printed.count("Submitted") == 2
    assert paper(f"{line} --stop 2000").printed.count("Submitted") == 1
    assert paper(f"{line} --stop 3000").printed.count("Submitted") == 2
    tenth.tracker.write_text("3000")
    for run in (dense, tenth):  # as if they had been waiting in the queue
        before = Path("calls").read_text()
        subprocess.run(["bash", run.folder / "job.sh"], check=True)
        assert Path("calls").read_text() == before

    assert "job.sh: Invalid account" in paper(f"{line} --sbatch=--account=unknown").errors
    monkeypatch.setenv("FAILING", "--bytes")
    assert not any("worker" in call for call in paper(line).calls)
    monkeypatch.setattr(shutil, "which", lambda _: None)
    assert "SlurmError: sbatch is not on the PATH" in paper(line).errors


def test_the_report_compares_runs_at_the_same_step(paper):
    assert paper(f"--slurm --models llama --llama-data text {PAPERS_RUNS}").status == 0
    dense, tenth, _ = runs.stored_runs(paper.out)
    common = {"skipped": False, "memory": 1 << 30}
    for run, steps, seconds, offset in ((dense, 3, 4.0, 0), (tenth, 3, 3.0, 0.02)):
        for step in range(1, steps + 1):
            sent = {"bytes": run.setup.dense_bytes() / 10**step} if run.sparse else {}
            log.append(run.folder / runs.LOG, step=step, seconds=seconds, **common, **sent)
            log.append(run.folder / runs.LOG, step=step, validation=5 - step + offset)
    log.rewind(tenth.folder / runs.LOG, 2)
    with (tenth.folder / runs.LOG).open("a") as file:
        file.write('{"step": 3, "sec')

    assert paper("--report").status == 0 and (paper.out / "loss.svg").exists()
    report = (paper.out / "report.md").read_text(encoding="utf-8")
    for cells in (
        "| dense | 3 of 100000 | 2.0000 | – | 12.0 s | – | – |",
        "| 2 of 100000 | 3.0200 | +0.0200 at step 2 | 6.0 s | -25.0 % | loss on a par",
        "| 0 of 100000 | – | – |",
        "| dense | 11.1 GiB | 100.00 % | 100.00 % | 1.0 GiB |",
        "| 5.50 % | 1.00 % |",
        "| 3 | 2.0000 after 12.0 s | – | – |",
        "| 49900 | – | 2.3341 | 3.00 | 1.3 |",
    ):
        assert cells in report
