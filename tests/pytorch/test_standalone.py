# SPDX-License-Identifier: Apache-2.0
"""Process groups that are made from a store, and how they end."""

import gc
import os
import signal
import threading
import time
import weakref
from datetime import timedelta

import lost_peers
import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import step_on
from scape._comm import collectives, lifeline, standalone, topology
from scape._comm.communicator import Communicator
from scape._comm.private_groups import PrivateGroups

LONG = timedelta(minutes=30)  # so that no test passes by the timeout


def connect(name="", timeout=LONG, **arguments):
    """In the reverse order of the default group, which it must not rely on."""
    store = dist.PrefixStore(f"test {name}", dist.distributed_c10d._get_default_store())
    size = dist.get_world_size()
    place = size - 1 - dist.get_rank(), size
    return standalone.connect(
        store, *place, machine.device(), timeout, address="127.0.0.1", **arguments
    )


def trained(group, **options):
    torch.manual_seed(0)
    model = torch.nn.Linear(32, 32).to(machine.device())
    how = {"process_group": group, "model": model, "ramp_steps": 0, **options}
    optimizer = scape.SparseAdamW(model.parameters(), **how)
    torch.manual_seed(dist.get_rank(group))
    for _ in range(3):
        step_on(model(torch.randn(4, 32).to(machine.device())).square().sum(), optimizer)
    optimizer.deliver()
    optimizer.report()  # It waits for the worker's last job, which holds the group.
    return model.weight.detach()


@pytest.mark.parametrize("options", [{}, {"delay": 1, "delay_start": 1}], ids=["plain", "delayed"])
@on_ranks(2)
def test_it_trains_like_the_default_group(options):
    assert torch.equal(trained(None, **options), trained(connect(), **options))


def numbers():
    group = connect(job_ranks=[1, 3, 5], job_size=6)
    own = lifeline.job_rank(group)
    every = collectives.objects_of(group, own)
    if group.rank() == 1:
        return every, None
    rest = topology.subgroup(group, [0, 2], machine.device())
    return every, (collectives.objects_of(rest, lifeline.job_rank(rest)), lifeline.job_size(rest))


@pytest.mark.gloo_only("only counts")
def test_job_ranks_close_up_when_a_replica_is_left_out(ranks):
    assert ranks(3, numbers) == [([1, 3, 5], rest) for rest in (([1, 3], 4), None, ([1, 3], 4))]


def close_while_waiting(name):
    group, device = connect(name), machine.device()
    private = PrivateGroups(group, 1, device)
    comm = Communicator(private.between, device)
    comm.connect(pairwise=True)
    dist.barrier()
    if group.rank() == 0:
        threading.Timer(0.3, standalone.close, [group]).start()
    else:
        dist.distributed_c10d._get_default_store().get(f"{name} has failed")
    with pytest.raises(scape.PeerError):
        comm.same([1])
        comm.same([2])  # NCCL may have sent all of the first
    dist.distributed_c10d._get_default_store().set(f"{name} has failed", "")
    if device.type == "cuda":
        torch.cuda.synchronize()  # before the aborted collective's memory is used again
    with pytest.raises(scape.PeerError, match="is closed"):
        collectives.sum_over(group, torch.ones(1, device=device))
    return dist.get_rank(group), comm.checks_waits


def close_while_waiting_often():
    """The two threads race, and only one may abort the communicator."""
    return {close_while_waiting(name) for name in "abcde"}


def test_another_thread_ends_a_wait_on_a_private_copy(ranks, capfd):
    with lost_peers.expected(capfd):
        assert ranks(2, close_while_waiting_often) == [{(1, True)}, {(0, True)}]


def outlive_a_peer():
    group, values = connect(), torch.ones(1, device=machine.device())
    collectives.sum_over(group, values)
    dist.barrier()
    if group.rank() == 0:
        standalone.close(group)
    with pytest.raises(scape.PeerError):
        collectives.sum_over(group, values)
    return lifeline.link_of(group).is_open


def test_a_collective_without_its_peer_raises_and_closes_the_group(ranks, capfd):
    with lost_peers.expected(capfd):
        assert ranks(2, outlive_a_peer) == [False, False]


@pytest.mark.gloo_only("about gloo's transport")
@on_ranks(2)
def test_closing_ends_a_wait_for_a_message_that_has_begun():
    group, size = connect(), 64 << 20  # more than the sockets hold
    comm = Communicator(group, machine.device())
    comm.connect(pairwise=True)
    processes = collectives.objects_of(group, os.getpid())
    memory, counts = torch.ones(size, dtype=torch.uint8), ([0, size], [size, 0])[comm.rank]
    sent, received = (counts, [0, 0]) if comm.rank == 0 else ([0, 0], counts)
    if comm.rank == 1:
        wait = comm.exchange(memory.data_ptr(), sent, memory.data_ptr(), received)
        os.kill(os.getpid(), signal.SIGSTOP)
    else:
        time.sleep(0.5)
        wait = comm.exchange(memory.data_ptr(), sent, memory.data_ptr(), received)
    threading.Timer(0.3, standalone.close, [group]).start()
    try:
        with pytest.raises(scape.PeerError):
            wait(True)
    finally:
        os.kill(processes[1], signal.SIGCONT)


@pytest.mark.gloo_only("about gloo's transport")
@on_ranks(2)
def test_a_closed_group_ends_without_waiting_for_a_collective_that_has_begun():
    group = connect()
    Communicator(group, machine.device()).connect(pairwise=True)
    processes, rank = collectives.objects_of(group, os.getpid()), group.rank()
    time.sleep(0.6 if rank == 0 else 0)
    dist.broadcast(torch.ones(16 << 20), dist.get_global_rank(group, 0), group, async_op=True)
    time.sleep(0.3)
    if rank == 1:
        os.kill(os.getpid(), signal.SIGSTOP)
    standalone.close(group)
    ended = weakref.ref(group)
    del group
    gc.collect()
    os.kill(processes[1], signal.SIGCONT)
    assert ended() is None


@pytest.mark.gloo_only("NCCL's own timeout ends its setup")
@on_ranks(2)
def test_connecting_ends_at_the_timeout_or_on_request():
    if dist.get_rank() == 0:
        with pytest.raises(scape.PeerError):
            connect("late", timedelta(seconds=0.5))
        line = lifeline.Lifeline()
        threading.Timer(0.2, line.cut, ["of a test"]).start()
        with pytest.raises(scape.PeerError, match="because of a test"):
            standalone.connect(
                dist.HashStore(), 0, 2, machine.device(), LONG, address="127.0.0.1", lifeline=line
            )


@pytest.mark.gloo_only("counts gloo's sockets")
@on_ranks(2)
def test_a_group_ends_with_its_last_reference():
    counts = []
    for i in range(3):
        group = connect(str(i))
        trained(group, overlap_backward=True)
        dist.barrier()
        standalone.close(group)
        del group
        gc.collect()
        counts.append((len(os.listdir("/proc/self/fd")), len(dist.distributed_c10d._world.pg_map)))
    assert len(set(counts)) == 1
