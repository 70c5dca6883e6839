# SPDX-License-Identifier: Apache-2.0
"""The receives that scape keeps posted on a gloo group: what arrives, failures, and their end."""

import gc
import multiprocessing
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from collective_log import logged
from forking import on_ranks
from reference import SPARSE, mlp, ours, train
from scape._comm.communicator import Communicator
from scape._comm.host import mailbox
from scape._comm.host.further_connections import open_backends
from torch.multiprocessing.reductions import StorageWeakRef

pytestmark = pytest.mark.gloo_only("NCCL has no mailbox")
fork = multiprocessing.get_context("fork")


def agree(group=None, values=(1,)):
    assert all(Communicator(group, torch.device("cpu")).same(values))


@pytest.mark.parametrize("connections", [1, 4])
@on_ranks(3)
def test_exchanges_of_any_length_end_in_any_order_or_are_dropped(connections):
    mailbox.EAGER_BYTES = 20_000
    rank, box = dist.get_rank(), mailbox.mailbox_of(None)
    if connections > 1:
        gather = Communicator(None, torch.device("cpu")).gather_objects
        box.spread(open_backends(connections, rank, 3, box.timeout(), None, gather), 3000, 0)

    def message(*key):
        source = random.Random(str(key))
        size = source.choice([0, 1, 4096, box.capacity, box.capacity + 1, 100_000])
        return memoryview(bytearray(source.randbytes(size)))

    def start(i):
        targets = [memoryview(bytearray(len(message(i, peer, rank)))) for peer in range(3)]
        sent = [message(i, rank, peer) for peer in range(3)]
        return i, targets, box.start("test", sent, targets, holds=i % 5 < 2)

    def finish(started):
        i, targets, transfer = started
        while i % 5 > 2 and all(targets) and not transfer.is_completed():
            time.sleep(0.001)
        transfer.wait()
        assert all(targets[peer] == message(i, peer, rank) for peer in box.peers)

    kept = random.Random(rank).sample([*map(start, range(4 * mailbox.SLOTS))], 3 * mailbox.SLOTS)
    box.send_held()
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(finish, kept))
    del kept
    agree()
    assert not box._started


@on_ranks(2)
def test_ranks_agree_on_whether_they_are_near():
    for limits, expected in (((60, 60), mailbox.NEAR_EAGER_BYTES), ((60, 0), mailbox.EAGER_BYTES)):
        mailbox.NEAR_SECONDS = limits[dist.get_rank()]
        box = mailbox.mailbox_of(dist.new_group())
        box.connect()
        assert box.capacity == expected


@on_ranks(2)
def test_optimizers_share_a_group_with_a_scripts_messages_profiler_and_forks():
    rank, models = dist.get_rank(), [mlp(), mlp()]
    optimizers = [ours(model, SPARSE) for model in models]
    for step in range(4):
        arrived = torch.zeros(1)
        receive = dist.irecv(arrived, 1 - rank if step % 2 else None)
        with torch.profiler.profile():  # which receives outlive
            for model, optimizer in zip(models, optimizers):
                train(model, optimizer, 3)
        dist.send(torch.ones(1), 1 - rank)
        receive.wait()
        assert arrived == 1
        child = fork.Process(target=mailbox._drain_all)
        child.start()
        child.join()
        assert child.exitcode == 0
    assert all(map(torch.equal, *(model.parameters() for model in models)))


def failure(how, all_have_raised):
    odd = dist.get_rank() == 2
    group = dist.new_group()
    agree(group)
    dist.barrier()
    if how == "dies" and odd:
        os._exit(0)
    if how == "is late" and dist.get_rank() == 0:  # rank 1 has to learn it from rank 0
        mailbox.mailbox_of(group)._options._timeout = timedelta(seconds=0.2)
    if how == "is late" and odd:
        time.sleep(1)
    with pytest.raises(RuntimeError, match="another rank is gone or late, or does not make this"):
        for _ in range(3):
            agree(group, [1] * (1 + (odd and how == "differs")))
    all_have_raised.wait(60)
    return "raised"


@pytest.mark.parametrize("how", ["dies", "is late", "differs"])
def test_all_ranks_raise_while_the_others_live_on(ranks, how):
    living = 2 if how == "dies" else 3
    answers = ranks(3, failure, how, fork.Barrier(living), may_fail=True)
    assert answers[:living] == ["raised"] * living


def lose_the_peer():
    agree(dist.group.WORLD)
    dist.barrier()
    if dist.get_rank() == 1:
        os._exit(0)
    agree(dist.group.WORLD)


def test_a_failure_names_the_awaited_rank(ranks):
    assert "while waiting for rank 1: " in ranks(2, lose_the_peer, may_fail=True)[0]


def sockets():
    count = 0
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            count += str(descriptor.readlink()).startswith("socket")
    return count


@on_ranks(3)
def test_a_long_all_gather_is_direct_and_frees_its_memory_if_dropped():
    mailbox.EAGER_BYTES, mailbox.NEAR_SECONDS = 200, 0
    comm, counts = Communicator(None, torch.device("cpu")), [1000, 10, 3000]
    comm.connect(pairwise=True)
    address = comm.allocate(sum(counts))
    own = comm.memory.split(counts)[comm.rank].fill_(comm.rank).data_ptr()
    with logged() as calls:
        comm.all_gather(own, address, counts)(True)
    assert ["posted" in call.arguments for call in calls] == [True]
    assert torch.equal(comm.memory, torch.repeat_interleave(torch.tensor(counts)).byte())
    comm.all_gather(own, address, counts)
    memory, end = StorageWeakRef(comm.memory.untyped_storage()), time.monotonic() + 60
    del comm
    while not memory.expired():
        assert time.monotonic() < end
        time.sleep(0.01)


@on_ranks(2)
def test_receives_outlast_the_timeout_and_keep_neither_optimizer_nor_group():
    before, model = sockets(), mlp()
    group = dist.new_group(timeout=timedelta(seconds=3))
    optimizer = ours(model, SPARSE, process_group=group, overlap_masks=True)
    train(model, optimizer, 3)
    time.sleep(3.5)
    train(model, optimizer, 3)
    memory = StorageWeakRef(optimizer._replica.comm.memory.untyped_storage())
    del optimizer, model
    gc.collect()
    assert memory.expired() and mailbox.mailbox_of(group)._started
    dist.destroy_process_group(group)
    del group
    assert sockets() == before
