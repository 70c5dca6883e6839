# SPDX-License-Identifier: Apache-2.0
"""A rank is killed while another one has no batch, under micro_batches() and under Join."""

import os
import signal
import time

import machine
import pytest
import scape
import torch.distributed as dist
from forking import TIMEOUT
from reference import flat, loss, mlp, ours
from torch.distributed.algorithms.join import Join

RECIPE = {"damping": 8, "delay": 1, "overlap_backward": True}
IDLE, VICTIM, FATAL_STEP, STEPS = 0, 2, 3, 8


def die_in(step):
    if (dist.get_rank(), step) == (VICTIM, FATAL_STEP):
        os.kill(os.getpid(), signal.SIGKILL)


def divided(model, optimizer):
    shares = [0, 3, 1][: dist.get_world_size()]
    for step in range(STEPS):
        for i in optimizer.micro_batches(4, shares):
            die_in(step)
            loss(model, step, i).backward()
        optimizer.step()


def joined(model, optimizer):
    with Join([optimizer]):
        for step in range(1 if dist.get_rank() == IDLE else STEPS):
            die_in(step)
            loss(model, step).backward()
            optimizer.step()


def survive(loop, folder):
    rank, backend, model = dist.get_rank(), dist.get_backend(), mlp()
    optimizer, start = ours(model, RECIPE, max_grad_norm=1.0), time.monotonic()
    # A rank that has run out may be waiting in Join's own all-reduce, which raises torch's error.
    with pytest.raises(RuntimeError if (loop, rank) == (joined, IDLE) else scape.PeerError):
        loop(model, optimizer)
    assert time.monotonic() - start < TIMEOUT.total_seconds()
    dist.destroy_process_group()
    device = machine.device() if machine.on_gpu() else None
    dist.init_process_group(backend, f"file://{folder}/second", TIMEOUT, 2, rank, device_id=device)
    step, lost = optimizer.regroup(None)
    assert [*lost] == [VICTIM] and FATAL_STEP - 2 <= step <= FATAL_STEP
    loop(model, optimizer)
    optimizer.deliver()
    assert optimizer.report()["step"] == step + STEPS - 1
    assert loss(model, 0, 0) < 0.9 * loss(mlp(), 0, 0)
    return flat(model).tolist()


def kill(ranks, loop):
    first, second, killed = ranks(3, survive, loop, ranks.folder, may_fail=True, grace=100)
    assert killed == "ended with exit code -9"
    assert isinstance(first, list) and first == second, (first[:900], second[:900])


@pytest.mark.gloo_only("the next test has NCCL")
@pytest.mark.parametrize("loop", [divided, pytest.param(joined, marks=pytest.mark.slow)])
def test_the_survivors_regroup(ranks, loop):
    kill(ranks, loop)


@pytest.mark.gpu_only
@pytest.mark.nvidia
@pytest.mark.parametrize("loop", [divided, joined])
def test_the_survivors_regroup_over_nccl(ranks, loop):
    surviving = {"TORCH_NCCL_BLOCKING_WAIT": "1", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "2"}
    ranks.environment = lambda rank: {"NCCL_HOSTID": f"host{rank}", **surviving}
    kill(ranks, loop)
