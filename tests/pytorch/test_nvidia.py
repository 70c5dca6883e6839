# SPDX-License-Identifier: Apache-2.0
"""What only NVIDIA's own NCCL shows: its transports, its settings, and what an abort leaves."""

from __future__ import annotations

import itertools
import multiprocessing
import os
import signal
import threading
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from collective_log import COLLECTIVES, logged
from forking import TIMEOUT
from manual_blocks import manual_blocks
from reference import equal_on_all_ranks, mlp, ours, step_on, train
from scape._comm import aborts, routes, standalone, topology
from scape._comm.communicator import Communicator
from scape._comm.node import NodeCommunicator
from scape._comm.transport import is_staged
from torch import nn

pytestmark = [pytest.mark.gpu_only, pytest.mark.nvidia]
fork = multiprocessing.get_context("fork")

SURVIVING = {"TORCH_NCCL_BLOCKING_WAIT": "1", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "2"}
SOCKETS, PAIRS, SHARED_MEMORY = 1, 2, 4  # ranks per machine
DELAYED = {"delay": 1, "overlap_backward": True, "buckets": 2}
VICTIM, FATAL_STEP, STEPS = 1, 3, 6


def on_machines(ranks, per_machine, **more):
    ranks.environment = lambda rank: {"NCCL_HOSTID": f"host{rank // per_machine}", **more}
    return ranks


class Job:
    """Its gradients depend only on rank and step. Each step broadcasts its buffer."""

    def __init__(self, device, **options):
        torch.manual_seed(0)
        self.model = model = nn.Linear(32, 64, bias=False).to(device)
        model.register_buffer("count", torch.zeros(64, device=device))
        self.optimizer = scape.SparseAdamW(
            model.parameters(), 0.01, ramp_steps=0, max_grad_norm=1.0, model=model, **options
        )

    def step(self, step):
        torch.manual_seed(100 * step + dist.get_rank())
        weight = self.model.weight
        self.model.count.fill_(100 * (dist.get_rank() + 1) + step)
        step_on((weight * torch.randn(weight.shape).to(weight.device)).sum(), self.optimizer)

    def state(self):
        """All weights, and this rank's shard of the weights and of both moments."""
        self.optimizer._replica.settle("reading the state")
        (own,) = self.optimizer._replica.parameter_sets
        weights = self.model.weight.detach().flatten()
        shard = torch.cat([weights[where] for _, where in own.pieces(0)])
        moments = torch.cat([own.engine.first_moment, own.engine.second_moment])
        return [values.to("cpu", copy=True) for values in (weights, shard, moments)]


def history_on_the_host(options):
    job, history = Job("cpu", process_group=dist.new_group(backend="gloo"), **options), []
    for step in range(STEPS):
        job.step(step)
        history.append(job.state())
    job.optimizer.deliver()
    return history


def healthy(options, short_bytes):
    """Returns the kinds of collectives in a step."""
    routes.SHORT_BYTES = short_bytes
    history, job = history_on_the_host(options), Job(machine.device(), **options)
    for step, expected in enumerate(history[:4]):
        with logged() as calls:
            job.step(step)
            assert all(map(torch.equal, job.state(), expected)), step
        assert (job.model.count == 100 + step).all()
    job.optimizer.deliver()
    return {call.name for call in calls}


@pytest.mark.parametrize(
    ("per_machine", "options", "short_bytes", "rings"),
    [
        (SOCKETS, DELAYED, 0, {"broadcast"}),
        (SHARED_MEMORY, {}, routes.SHORT_BYTES, set()),
        (PAIRS, {}, 0, {"broadcast", "all_gather_into_tensor"}),
    ],
    ids=["long over sockets", "short over shared memory", "long over both"],
)
def test_each_route_gives_the_bits_of_the_host(ranks, per_machine, options, short_bytes, rings):
    for kinds in on_machines(ranks, per_machine)(3, healthy, options, short_bytes):
        assert kinds - {"all_to_all", "all_to_all_single"} == rings


def two_sites(folder, transport):
    (block,) = manual_blocks("pytorch/launching.md", "python")
    model, device = mlp(), machine.device()
    with pytest.raises(ValueError, match="node_pg_options is 'IB', expected a ProcessGroupNCCL"):
        ours(model, node_pg_options="IB")
    place = {"init_method": f"file://{folder}/sites", "rank": dist.get_rank(), "world_size": 4}
    dist.destroy_process_group()
    dist.init_process_group = partial(dist.init_process_group, **place)
    package = SimpleNamespace(SparseAdamW=partial(scape.SparseAdamW, transport=transport))
    optimizer = block(dist=dist, scape=package, model=model, ranks_per_site=2).opt

    def networks():
        levels = optimizer._replica.within, optimizer._replica.comm.group
        return [
            "host" if is_staged(g, device) else topology.options_of(g, device).config.net_name
            for g in levels
        ]

    expected = [None, "Socket" if transport else "host"]
    assert networks() == expected
    optimizer.regroup(None)
    assert networks() == expected
    train(model, optimizer, 1)
    optimizer.deliver()
    assert equal_on_all_ranks(model)


@pytest.mark.parametrize("transport", [None, "nccl"])
def test_each_level_has_its_own_settings(ranks, tmp_path, transport):
    on_machines(ranks, PAIRS)(4, two_sites, tmp_path, transport)


def die_before(collectives, count, is_dead):
    """Kills this rank before call number `count` of any of these collectives."""
    calls = itertools.count()

    def dying(original):
        def call(*args, **kwargs):
            if next(calls) == count:
                torch.cuda.synchronize()
                time.sleep(0.1)  # for NCCL's proxy thread to send
                is_dead.set()
                os.kill(os.getpid(), signal.SIGKILL)
            return original(*args, **kwargs)

        return call

    for name in collectives:
        setattr(dist, name, dying(getattr(dist, name)))


def abort_in_turn(first, is_dead):
    """As the survivors' timeouts would."""
    rank, group = dist.get_rank(), dist.group.WORLD

    def abort():
        is_dead.wait()
        time.sleep(0.2 if rank == first else 1.5)
        aborts.abort(group, machine.device(), "a timeout")

    if rank != VICTIM:  # which could die with the event's lock
        threading.Thread(target=abort, daemon=True).start()


def survive(options, where, first, folder, is_dead, all_have_raised):
    """Rank `first` aborts before the others. With None, all have to notice by themselves, and
    with "timeout" that of their groups is short."""
    rank, device = dist.get_rank(), machine.device()
    history, job = history_on_the_host(options), Job(device, **options)
    if isinstance(first, int):
        abort_in_turn(first, is_dead)
    with pytest.raises(scape.PeerError):
        for step in range(STEPS):
            if first == "timeout" and step == FATAL_STEP:
                job.state()
                dist.barrier()
                for group in job.optimizer._replica._to_abort:
                    dist.set_timeout(timedelta(seconds=8), group)
            if rank == VICTIM and step == FATAL_STEP:
                job.state()
                die_before(*where, is_dead)
            job.step(step)
    all_have_raised.wait(60)  # far below the timeout, and before a script's cleanup could help

    def is_of_whole_steps(weights):
        return (torch.stack([past[0] for past in history]) == weights).any(0).all()

    weights, shard, moments = job.state()
    assert is_of_whole_steps(weights)
    assert any(torch.equal(shard, past[1]) for past in history)
    assert any(torch.equal(moments, past[2]) for past in history)
    assert {*job.model.count.tolist()} in ({100 + step}, {100 * (rank + 1) + step})
    job.optimizer.state_dict()
    width = options.get("ranks_per_node", 1)
    survivors = [r for r in range(dist.get_world_size()) if r // width != VICTIM // width]
    if rank not in survivors:
        return None
    dist.destroy_process_group()
    place = len(survivors), survivors.index(rank)
    dist.init_process_group("nccl", f"file://{folder}/second", TIMEOUT, *place, device_id=device)
    step, lost = job.optimizer.regroup(None)
    assert VICTIM in lost and is_of_whole_steps(job.state()[0])
    job.step(step)
    job.optimizer.deliver()
    return job.state()[0].numpy().tobytes()


def kill(ranks, per_machine, options, where, first):
    run = partial(survive, options, where, first, ranks.folder, fork.Event(), fork.Barrier(3))
    answers = on_machines(ranks, per_machine, **SURVIVING)(4, run, may_fail=True, grace=100)
    assert answers.pop(VICTIM) == "ended with exit code -9"
    assert not any(isinstance(answer, str) for answer in answers), answers
    assert len({*answers} - {None}) <= 1


@pytest.mark.parametrize(
    "where",
    [(["broadcast"], 0), (["all_gather_into_tensor"], 3)],
    ids=["buffers", "changes"],
)
def test_what_an_aborted_ring_passes_on_is_not_used(ranks, monkeypatch, where):
    monkeypatch.setattr(routes, "SHORT_BYTES", 0)
    kill(ranks, SHARED_MEMORY, {}, where, VICTIM + 1)


def test_over_sockets_no_survivor_waits_for_the_timeout(ranks):
    kill(ranks, SOCKETS, DELAYED, (COLLECTIVES, 3), None)


def test_a_timeout_ends_the_kernels_of_all_groups(ranks):
    kill(ranks, SHARED_MEMORY, DELAYED, (COLLECTIVES, 3), "timeout")


def connect_alone(is_standalone, ending, collective):
    """Rank 1 never makes the group's first call, within which NCCL connects."""
    device, store = machine.device(), dist.distributed_c10d._get_default_store()
    timeout = timedelta(seconds=10) if ending == "timeout" else TIMEOUT
    if is_standalone:
        place = dist.PrefixStore("alone", store), dist.get_rank(), 2
        group = standalone.connect(*place, device, timeout)
    else:
        group = dist.new_group(timeout=timeout, device_id=device)
    if dist.get_rank() == 0:
        if ending == "abort":
            threading.Timer(1, aborts.abort, [group, device, "a test"]).start()
        sent = torch.ones(2, device=device)
        tensors = [sent] if collective is dist.all_reduce else [torch.empty_like(sent), sent]
        with pytest.raises(scape.PeerError, match="aborted|timed out|is closed"):
            Communicator(group, device).run(collective, *tensors)
        store.set("has failed", "")
    store.get("has failed")
    aborts.abort(group, device, "a test")
    dist.all_reduce(ones := torch.ones(1, device=device))
    return ones.item()


@pytest.mark.parametrize(
    ("is_standalone", "ending", "collective"),
    [
        (True, "abort", dist.all_reduce),
        (True, "timeout", dist.all_to_all_single),
        (False, "abort", dist.all_to_all_single),
        (False, "timeout", dist.all_reduce),
    ],
)
def test_a_peer_that_never_connects_is_an_error(ranks, is_standalone, ending, collective):
    ranks = on_machines(ranks, SOCKETS, **({} if is_standalone else SURVIVING))
    assert ranks(2, connect_alone, is_standalone, ending, collective) == [2, 2]


def in_an_aborted_node(collective, is_dead):
    """Returns whether the host could read what the collective has left."""
    rank, device = dist.get_rank(), machine.device()
    comm = NodeCommunicator(dist.group.WORLD, device, torch.float32)
    comm.connect(pairwise=False)
    rows = comm.lend(0, 4096)
    if rank == VICTIM:
        die_before(COLLECTIVES, 0, is_dead)
    abort_in_turn(VICTIM + 1, is_dead)
    with suppress(RuntimeError):
        collective(comm, rows)
        if not comm.checks_waits:
            comm.end_step(torch.ones(1, device=device))
        return comm.at(rows, 4096).cpu() is not None
    return False


@pytest.mark.parametrize(
    ("collective", "variables"),
    [
        (lambda comm, rows: comm.average_rows(rows, rows + 3072, 1024), SURVIVING),
        (
            lambda comm, rows: comm.gather_in_place([comm.at(rows, 3072)], [[1024] * 3]),
            {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "0"},
        ),
    ],
    ids=["the host raises", "the device stops"],
)
def test_a_dense_collective_is_confirmed(ranks, capfd, collective, variables):
    ranks = on_machines(ranks, SHARED_MEMORY, **variables)
    answers = ranks(3, in_an_aborted_node, collective, fork.Event(), may_fail=True, grace=100)
    capfd.readouterr()  # the emulator reports the assertion
    assert answers.pop(VICTIM) == "ended with exit code -9"
    for answer in answers:  # a host that does not wait raises too, if its abort precedes a start
        assert answer is False or (variables is not SURVIVING and "side assert" in str(answer))
