# SPDX-License-Identifier: Apache-2.0
"""Runs the recipes of docs/pytorch/megatron.md."""

import os
import re
import shlex
import subprocess
import sys
from types import SimpleNamespace

import machine
import on_cpu
import pytest
import torch.distributed as dist
from forking import on_ranks
from manual_blocks import ROOT, manual_blocks
from recipes import recommending
from small_gpt import Run, start

pytestmark = pytest.mark.slow
OWN_SCRIPT, PRETRAIN = manual_blocks("pytorch/megatron.md", "python|diff")


@pytest.fixture(autouse=True)
def short_warm_up():
    with recommending(ramp_steps=2):
        yield


@pytest.mark.gloo_only("the lines do not depend on the device")
@on_ranks(2)
def test_the_lines_for_an_own_script():
    start()
    run = Run()
    run.optimizer = OWN_SCRIPT(config=run.optimizer.config, model_chunks=run.chunks).optimizer
    run.train(4).optimizer.deliver()
    assert run.copies_are_equal()
    assert run.optimizer.optimizer.report()["density"] == pytest.approx(0.1, abs=0.03)


def pretrain(sparse, *flags):
    """Returns the weights and the last step's report."""
    import pretrain_bytes
    from megatron.training import training

    device = machine.device().index or 0
    os.environ.update(RANK=str(dist.get_rank()), WORLD_SIZE="2", LOCAL_RANK=str(device))
    if sparse:
        PRETRAIN()
    build, run = training.get_megatron_optimizer, SimpleNamespace()

    def keep(config, chunks, **arguments):
        run.model, run.optimizer = chunks[0], build(config, chunks, **arguments)
        return run.optimizer

    training.get_megatron_optimizer = keep
    pretrain_bytes.main("--train-iters", "8", "--bf16", *map(str, flags))
    weights = [p.detach().float().tolist() for p in run.model.parameters()]
    return weights, run.optimizer.optimizer.report() if sparse else None


@pytest.fixture
def training_loop():
    """Imported before the ranks are forked. It takes seconds, which other tests need not wait."""
    with on_cpu.importing():
        import pretrain_bytes  # noqa: F401


@pytest.mark.usefixtures("training_loop")
def test_the_lines_for_megatron_lm(ranks, tmp_path):
    ours, saving = tmp_path / "scape", ("--save-interval", 5, "--save")
    overlap = "--overlap-grad-reduce", "--rerun-mode", "disabled"
    whole = ranks(2, pretrain, True, *overlap, *saving, ours)
    assert whole[0][0] == whole[1][0] and whole[0][1]["density"] < 0.13
    resumed = ranks(2, pretrain, True, overlap[0], "--load", ours, "--ckpt-step", 5)  # with reruns
    assert resumed[0][0] == whole[0][0]


@pytest.mark.gloo_only("test_checkpoints.py has this switch on GPUs")
@pytest.mark.usefixtures("training_loop")
def test_megatron_lm_switches_from_its_distributed_optimizer(ranks, tmp_path):
    theirs, saving = tmp_path / "adam", ("--save-interval", 5, "--save")
    sharded = "--use-distributed-optimizer", "--dist-ckpt-optim-fully-reshardable"
    ranks(
        2, pretrain, False, *sharded, "--no-ckpt-load-validate-sharding-integrity", *saving, theirs
    )
    switched = ranks(2, pretrain, True, "--load", theirs, "--ckpt-step", 5)
    assert switched[0][0] == switched[1][0] and switched[0][1]["step"] == 2


def test_the_commands_without_a_gpu(tmp_path):
    (block,) = (b for b in manual_blocks("pytorch/megatron.md", "sh") if "on_cpu.py" in b.code)
    for name in ("examples", "tests"):
        (tmp_path / name).symlink_to(ROOT / name)
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    first, second = (
        subprocess.run(
            [*launcher, "--local-addr=127.0.0.1", *shlex.split(line)[1:]],
            cwd=tmp_path,
            stdout=subprocess.PIPE,
            text=True,
            check=True,
        ).stdout
        for line in block.code.splitlines()
    )
    assert "step 50:" in first and "resumed after step 50" in second
    assert float(re.search(r"step 100: loss (\S+), density 0.11", second)[1]) < 3
