# SPDX-License-Identifier: Apache-2.0
"""The warning that delayed steps hold NCCL's kernel for long."""

import time

import pytest
import torch
import torch.distributed as dist
from reference import flat, mlp, no_warning, one_warning, ours, train
from scape._comm import kernel_watch

DELAYED = {"damping": 4, "delay": 1}


def test_only_several_long_tails_in_a_row_warn(monkeypatch):
    monkeypatch.setattr(kernel_watch, "_has_warned", False)
    monkeypatch.setattr(kernel_watch, "carrier", lambda *_: kernel_watch.HOST)
    watch = kernel_watch.KernelWatch(dist.ProcessGroup(0, 2), kernel_watch.HOST)
    with no_warning():
        for times in [(99, 100)] * 9 + [(600, 1000)] * 2 + [(240, 1000)] * 9 + [(600, 1000)] * 2:
            watch.note(*times)
    with one_warning("600 ms of a step of 1000 ms", 'transport="host"'):
        for _ in range(9):
            watch.note(600, 1000)


def with_a_late_peer(is_apart):
    """A late rank keeps its peer's kernel waiting, as a slow link does."""
    weights, rank = [], dist.get_rank()
    kernel_watch.LONG_FRACTION = 0  # The emulator's own speed must not matter.
    for transport in "host", "nccl":
        model = mlp()
        optimizer = ours(model, DELAYED, transport=transport)
        warns = is_apart and transport == "nccl" and rank == 0
        with one_warning('transport="host"') if warns else no_warning():
            for step in range(27):
                # The audits of steps 0, 1, 2, 4, 8 and 16 wait for the late rank before the tail.
                time.sleep(0.3 * rank * (step > 16))
                train(model, optimizer, [step])
                torch.cuda.synchronize()
        optimizer.deliver()
        weights.append(flat(model))
    assert torch.equal(*weights)


@pytest.mark.gpu_only
@pytest.mark.parametrize("blocking", ["0", "1"], ids=["on a stream", "on a thread"])
@pytest.mark.nvidia
def test_rank_0_warns_once_between_machines(ranks, blocking):
    ranks.environment = lambda rank: {
        "NCCL_HOSTID": f"host{rank}",
        "TORCH_NCCL_BLOCKING_WAIT": blocking,
    }
    ranks(2, with_a_late_peer, True)


@pytest.mark.gpu_only
def test_one_machine_gives_no_warning(ranks):
    ranks(2, with_a_late_peer, False)
