# SPDX-License-Identifier: Apache-2.0
"""examples/pytorch/traffic.py, which counts bytes for the examples, benchmarks and tests."""

import re
from pathlib import Path

import machine
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import step_on
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from traffic import Traffic

STEPS = 4
WIDTH = machine.size(1024, emulated=192)


def written():
    """By this process, as the kernel counts. gloo's writes to its sockets are among them."""
    return int(re.search(r"wchar: (\d+)", Path("/proc/self/io").read_text())[1])


def training(method):
    """Returns the module to call and its optimizer."""
    model = nn.Linear(WIDTH, WIDTH, bias=False).to(machine.device())
    if method == "scape":
        return model, scape.SparseAdamW(model.parameters(), ramp_steps=0)
    ddp = nn.parallel.DistributedDataParallel(model)
    if method == "fp16 hook":
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif method == "PowerSGD":  # which starts collectives from callbacks, in other threads
        state = powerSGD_hook.PowerSGDState(None, 16, start_powerSGD_iter=2)
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return ddp, torch.optim.SGD(model.parameters())


def count_steps():
    """By method: the bytes per step that this rank received, and those that it wrote."""

    def train(steps):
        for _ in range(steps):
            step_on(module(torch.randn(64, WIDTH).to(machine.device())).square().mean(), optimizer)
        dist.barrier()

    torch.manual_seed(dist.get_rank())
    counts = {}
    for method in "DDP", "fp16 hook", "PowerSGD", "scape":
        module, optimizer = training(method)
        train(3)
        before = written()
        with Traffic() as traffic:
            train(STEPS)
        counts[method] = torch.tensor([traffic.received, written() - before]) / STEPS
    return counts


def test_it_counts_ddp_its_hooks_and_scape_as_the_kernel_does(ranks):
    results = ranks(2, count_steps)
    n = WIDTH * WIDTH
    expected = {"DDP": 4 * n, "fp16 hook": 2 * n, "PowerSGD": 4 * 2 * 16 * WIDTH}
    for method in results[0]:
        received, sent = (sum(counts[method] for counts in results) / 2).tolist()
        assert received == expected[method] if method in expected else 0 < received < 0.03 * 4 * n
        if ranks.device_type == "cpu":  # the kernel also counts gloo's headers
            assert received <= sent < 1.05 * received, method


@on_ranks(3)
def test_each_collective_counts_what_a_ring_would_receive():
    rank, n = dist.get_rank(), 4 * 600

    def vector(length=600):
        return torch.zeros(length, device=machine.device())

    def vectors():
        return [vector() for _ in range(3)]

    pair = dist.new_group([1, 2])
    uneven = (
        vector(600 * 6),
        vector(600 * 3 * (rank + 1)),
        [600, 1200, 1800],
        [600 * (rank + 1)] * 3,
    )
    cases = [
        (lambda: dist.all_reduce(vector()), 2 * n * 2 // 3),
        (lambda: rank and dist.all_reduce(vector(), group=pair), n if rank else 0),
        (lambda: rank and dist.broadcast(vector(), 2, pair), n if rank == 1 else 0),
        (lambda: dist.all_gather(vectors(), vector()), 2 * n),
        (lambda: dist.all_gather_into_tensor(vector(1800), vector()), 2 * n),
        (lambda: dist.reduce_scatter_tensor(vector(), vector(1800)), 2 * n),
        (lambda: dist.all_to_all_single(vector(1800), vector(1800)), 2 * n),
        (lambda: dist.all_to_all_single(*uneven), (5 - rank) * n),
        (lambda: dist.gather(vector(), None if rank else vectors()), 0 if rank else 2 * n),
        (lambda: dist.scatter(vector(), None if rank else vectors()), n if rank else 0),
        (lambda: dist.reduce(vector(), 0), 0 if rank == 1 else n),
        (lambda: rank == 2 or (dist.send, dist.recv)[rank](vector(), 1 - rank), n * (rank == 1)),
    ]
    traffic = Traffic()
    for i, (call, expected) in enumerate(cases):
        before = traffic.received
        with traffic:
            call()
        call()  # is not counted
        assert traffic.received - before == expected, i
