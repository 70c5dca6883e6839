# SPDX-License-Identifier: Apache-2.0
"""What has to fail or allocate when the optimizer is made, and not in its first step."""

import sys
import threading
import time

import machine
import pytest
import torch
import torch.distributed as dist
from collective_log import logged
from reference import SPARSE, mlp, ours, train
from scape import _core
from scape._comm import topology
from scape._comm.host.mailbox import mailbox_of
from scape._engine import engine


def connections(ranks_per_node):
    def kinds(calls):
        return {(call.name, tuple(call.ranks)) for call in calls}

    model = mlp()
    with logged() as at_start:
        optimizer = ours(model, SPARSE, ranks_per_node=ranks_per_node)
    with logged() as in_steps:
        train(model, optimizer, 6)
    if not machine.on_gpu():  # on gloo, all kinds share the receives that a group's first posts
        assert {mailbox_of(call.arguments["group"])._is_connected for call in in_steps} == {True}
        return
    new = {name for name, _ in kinds(in_steps) - kinds(at_start)}
    assert not new
    assert "all_to_all_single" in {name for name, _ in kinds(at_start)}


@pytest.mark.parametrize("count, ranks_per_node", [(2, 1), (4, 2)])
def test_every_kind_of_collective_has_run_before_the_first_step(ranks, count, ranks_per_node):
    ranks(count, connections, ranks_per_node)


@pytest.mark.skipif(not dist.is_nccl_available(), reason="torch is built without NCCL")
def test_subgroups_inherit_the_settings_of_nccl():
    options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
    assert topology.inherited(options).config.net_name is None
    options.config.max_ctas, options.config.net_name, options.group_name = 8, "IB", "parent"
    copy = topology.inherited(options)
    assert (copy.config.max_ctas, copy.config.net_name, copy.group_name) == (8, "IB", "")
    assert copy.is_high_priority_stream


def kernels():
    if machine.on_gpu():
        assert _core.device_problem() == ""
        return
    causes = r"(built with CUDA \d+\.\d.* cannot run on this GPU|installed without CUDA)"
    with pytest.raises(ValueError, match=causes + ".*Install scape again"):
        engine.expect_kernels()


def test_kernels_that_cannot_run_are_named(ranks):
    ranks(1, kernels)


def pinned():
    memory = _core.pinned_bytes(5 << 20)
    assert memory.is_pinned() and memory.numel() == 5 << 20 and not memory.any()


@pytest.mark.gpu_only
def test_pinned_memory_has_the_size_that_was_asked_for(ranks):
    ranks(1, pinned)


def other_threads():
    model = torch.nn.Linear(1024, 1024, device=machine.device())
    optimizer = ours(model)
    core, stream = (e := optimizer._replica.parameter_sets[0].engine).core, e.stream()
    state = core.save(stream)
    sys.setswitchinterval(1000)  # the other thread runs only if a call lets it
    for call in (lambda: core.read(state, stream), lambda: core.report(stream)):
        ran, gate = [], threading.Lock()
        gate.acquire()
        thread = threading.Thread(target=lambda ran=ran, gate=gate: ran.append(gate.acquire()))
        thread.start()
        gate.release()
        deadline = time.monotonic() + 20  # on a shared core, it must be scheduled within a call
        while not ran and time.monotonic() < deadline:
            call()
        assert ran
        thread.join()


def test_calls_that_wait_let_other_threads_run(ranks):
    ranks(1, other_threads)
