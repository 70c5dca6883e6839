# SPDX-License-Identifier: Apache-2.0
"""What overlap_backward refuses, and how it ends."""

import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import SPARSE, batch, flat, gap, loss, mlp, ours, theirs, train
from torch import nn
from torch.utils.checkpoint import checkpoint

OVERLAP = {"overlap_backward": True, "buckets": 4}


def bad_arguments():
    for options, message in [
        ({"residual_dtype": torch.float16}, "residual_dtype is 'float16'"),
        ({"overlap_backward": "no"}, "overlap_backward is 'no'"),
        ({**OVERLAP, "buckets": 0}, "buckets is 0"),
        ({**OVERLAP, "buckets": 2.5}, "buckets is 2.5"),
        ({**OVERLAP, "buckets": 1 + dist.get_rank()}, "buckets is 2, which differs"),
        ({"overlap_backward": dist.get_rank() == 1}, "overlap_backward is True, which differs"),
    ]:
        with pytest.raises(ValueError, match=message):
            ours(mlp(), **options)


def between_backward_and_step():
    """No refusal changes the step."""
    model, twin = mlp(), mlp()
    optimizer = ours(model, **OVERLAP)
    saved = optimizer.state_dict()
    for step in range(2):
        loss(model, step).backward()
        refused = [
            (lambda: loss(model, 9).backward(), "a second backward pass"),
            (optimizer.no_sync()(lambda: loss(model, 9).backward()), "a second backward pass"),
            (theirs(model).step, "has taken the gradients of this AdamW"),
            (optimizer.state_dict, "between a backward pass and step"),
            (optimizer.adamw_state_dict, "between a backward pass and step"),
            (optimizer.consolidate_state_dict, "between a backward pass and step"),
            (lambda: optimizer.load_state_dict(saved), "between a backward pass and step"),
            (lambda: nn.utils.clip_grad_norm_(model.parameters(), 1), "clip_grad_norm_ uses grad"),
        ]
        for call, message in refused:
            with pytest.raises(RuntimeError, match=message):
                call()
        del optimizer.state[model[0].bias]
        with pytest.raises(RuntimeError, match=r"removing the entry of '0\.bias'"):
            optimizer.step()
        torch.Tensor.grad.__set__(model[0].bias, torch.ones_like(model[0].bias))  # as in C++
        with pytest.raises(RuntimeError, match=r"'0\.bias' got a gradient after its own was sent"):
            optimizer.step()
        scape._step.gradient_queue.free_gradient(model[0].bias)
        optimizer.step()
    train(twin, theirs(twin), 2)
    assert gap(model, twin) < 1e-6


def more_gradients_than_before():
    model = mlp()
    optimizer = ours(model, **OVERLAP)
    x = batch(1).requires_grad_()
    model(checkpoint(torch.tanh, x, use_reentrant=True)).sum().backward()
    optimizer.step()
    with pytest.raises(RuntimeError, match="more gradients in this backward pass"):
        model(checkpoint(model, x, use_reentrant=True)).sum().backward()
    with pytest.raises(RuntimeError, match="cannot be dropped"):
        optimizer.zero_grad()
    optimizer.step()


def with_an_unknown_scale():
    model = mlp()
    optimizer, scaler = ours(model, **OVERLAP), torch.amp.GradScaler(machine.device().type)
    scaler.scale(loss(model, 0)).backward()
    with pytest.raises(RuntimeError, match=r"use scape\.GradScaler"):
        scaler.step(optimizer)
    optimizer, scaler = ours(model, **OVERLAP), scape.GradScaler(machine.device().type)
    with optimizer.no_sync():
        loss(model, 0).backward()
    with pytest.raises(RuntimeError, match="all backward passes of a step or none"):
        scaler.scale([loss(model, 1)])[0].backward()


def replaced():
    """A newer optimizer gets the gradients. Hooks and thread end with their optimizer, whose
    process group the next one takes."""
    model, twin = mlp(), mlp()
    old = ours(model, **OVERLAP)
    train(model, ours(model), 2)
    train(twin, theirs(twin), 2)
    assert gap(model, twin) < 1e-6
    with pytest.raises(RuntimeError, match="a newer optimizer"):
        old.step()
    threads = {*threading.enumerate()}
    optimizer = ours(model, **OVERLAP)
    train(model, optimizer, 1)
    optimizer.report()
    group, started = optimizer._replica.groups.private.between, {*threading.enumerate()} - threads
    del optimizer
    for thread in (t for t in started if t.name != "scape-wait"):  # Those serve any optimizer.
        thread.join(30)
        assert not thread.is_alive()
    loss(model, 0).backward()
    assert model[0].bias.grad is not None
    assert ours(model, **OVERLAP)._replica.groups.private.between is group


def rebuilt_before_the_first_step():
    model, twin = mlp(), mlp()
    optimizer = ours(model, params=model[0].parameters(), **OVERLAP)
    optimizer.param_groups[0]["params"] += model[2].parameters()
    train(model, optimizer, 3)
    train(twin, theirs(twin), 3)
    assert gap(model, twin) < 1e-6


@on_ranks(2)
def test_refusals():
    replaced()
    bad_arguments()
    between_backward_and_step()
    rebuilt_before_the_first_step()
    more_gradients_than_before()
    with_an_unknown_scale()


def fork_and_lose_a_rank():
    model = nn.Sequential(*mlp(), *mlp())
    optimizer = ours(model, SPARSE, **OVERLAP)
    train(model, optimizer, 3)

    def in_child():
        with pytest.raises(RuntimeError, match="forked process"):
            optimizer.report()

    child = multiprocessing.get_context("fork").Process(target=in_child)
    child.start()
    child.join(30)
    assert child.exitcode == 0
    dist.barrier()
    if dist.get_rank() == 1:
        model[2].weight.register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))
    before = flat(model)
    with pytest.raises(RuntimeError, match="another rank is gone") as raised:
        train(model, optimizer, [3])
    assert torch.equal(flat(model), before)
    raise raised.value


@pytest.mark.gloo_only("NCCL waits for its timeout, and then torch ends the process")
def test_a_rank_that_is_killed_during_its_backward_pass_ends_the_others(ranks):
    start = time.monotonic()
    first, killed, last = ranks(3, fork_and_lose_a_rank, may_fail=True)
    assert killed == "ended with exit code -9"
    assert "another rank is gone" in first and "another rank is gone" in last
    assert time.monotonic() - start < 200


SCRIPT = """
import sys, torch, torch.distributed as dist, scape
store, rank, ending = sys.argv[1:]
dist.init_process_group("gloo", f"file://{store}", world_size=2, rank=int(rank))
weight = torch.nn.Parameter(torch.ones(2048, 2048))
optimizer = scape.SparseAdamW([weight], ramp_steps=0, overlap_backward=True)
for _ in range(3):
    (weight * torch.randn(2048, 2048).add(int(rank))).sum().backward()
    optimizer.step()
if ending == "destroy":
    dist.destroy_process_group()
if ending == "backward" and rank == "0":
    weight.sum().backward()
"""


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["exit", "destroy", "backward"])
def test_a_script_may_end_while_the_worker_is_busy(tmp_path, ending):
    command = [sys.executable, "-c", SCRIPT, str(tmp_path / "store")]
    processes = [subprocess.Popen([*command, str(rank), ending]) for rank in range(2)]
    try:
        assert [process.wait(120) for process in processes] == [0, 0]
    finally:
        for process in processes:
            process.kill()
