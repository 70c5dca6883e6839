# SPDX-License-Identifier: Apache-2.0
"""The checks for Inf and NaN that run in every step miss nothing, and allocate nothing."""

import itertools
import math

import machine
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import SPARSE
from regrouping import Member
from scape import _frameworks
from scape._comm.communicator import Communicator
from scape._watch.finite import FiniteBroadcast, FiniteCheck

DTYPES = torch.float32, torch.bfloat16, torch.float16, torch.float64


def allocations(call):
    """Of tensors on the device, in a second call."""
    call()
    if machine.on_gpu():
        before = torch.cuda.memory_stats()["allocation.all.allocated"]
        call()
        return torch.cuda.memory_stats()["allocation.all.allocated"] - before
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        call()
    return sum(e.name() == "[memory]" and e.nbytes() > 0 for e in profile.kineto_results.events())


@on_ranks(1)
def test_the_check_reads_each_element_and_no_other():
    check, device = FiniteCheck(), machine.device()
    flaws = itertools.cycle([math.nan, math.inf, -math.inf])

    def finds(*tensors):
        check.mark(tensors, flag := torch.ones(1, dtype=torch.uint8, device=device), 2)
        return {1: False, 2: True}[flag.item()]

    for dtype, (begin, length) in itertools.product(DTYPES, [(1, 2), (0, 32), (3, 33000)]):
        memory = torch.full((length + 8,), math.nan, dtype=dtype, device=device)
        tensor = memory[begin : begin + length].fill_(torch.finfo(dtype).min)
        assert not finds(tensor, memory[:0])
        for i in {0, length // 2, min(32767, length - 1), length - 1}:
            tensor[i] = next(flaws)
            assert finds(tensor), (dtype, length, i)
            tensor[i] = 0
    for i in 0, 127, 129:
        rows = torch.zeros(130, 4, device=device)
        rows[i, 1] = math.nan
        assert finds(*rows) and finds(rows.T) and finds(rows[:, 1]) and not finds(rows[:, ::2])


@on_ranks(1)
def test_the_guard_of_the_weights_allocates_nothing():
    member = Member(SPARSE)
    _frameworks.watch_health(member.optimizer, 1)
    weight = member.model[0].weight
    weight.data = weight.data.T.contiguous().T
    request = weight.new_zeros(1, dtype=torch.uint8)
    nonfinite, health = request.double(), _frameworks.training_of(member.optimizer).health

    def guard():
        health.request_change(member.optimizer._replica, request)
        health.skip_if_damaged(nonfinite, request)

    assert allocations(guard) == 0 and nonfinite == 0
    weight.data[-1, -1] = math.nan
    guard()
    assert nonfinite == 1


@on_ranks(2)
def test_the_guard_of_the_buffers_allocates_nothing():
    comm = Communicator(None, device := machine.device())
    comm.connect(pairwise=False)
    rows = [[math.nan, 1], [-math.inf, math.inf]], [[2.0, 3], [4, 5]]
    own = torch.tensor(rows[dist.get_rank()], device=device)
    floats = [own.to(dtype, copy=True) for dtype in DTYPES * 2]
    count, broadcast = torch.tensor(comm.rank, device=device), FiniteBroadcast(comm)
    tensors = [own[:0], count, *floats]
    guarded = allocations(lambda: broadcast.run(tensors))
    assert count == 0 and (comm.rank == 0 or all(t.tolist() == [[2, 1], [4, 5]] for t in floats))
    assert guarded == allocations(lambda: comm.broadcast_together(tensors)) > 0
