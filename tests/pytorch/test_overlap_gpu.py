# SPDX-License-Identifier: Apache-2.0
"""overlap_backward on streams: their order, the gradients' memory, and the optimizer's end."""

import gc
import time
from contextlib import nullcontext
from unittest import mock

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from collective_log import logged
from forking import on_ranks
from reference import SPARSE, mlp, ours, train
from scape._comm import grouped
from torch import nn

pytestmark = [pytest.mark.gpu_only, pytest.mark.core]
OVERLAP = {"overlap_backward": True, "buckets": 3}
KINDS = [((40, 33), torch.float32), ((64, 20), torch.bfloat16), ((50,), torch.float32)] * 3


def hold_back():
    """Lets the host run ahead of the current stream."""
    torch.cuda._sleep(20_000_000)  # cycles


def trained(device, streams=None, **options):
    """The weights after steps of two micro-batches. With `streams`, the tensors' gradients come
    from these in turn."""
    random = torch.Generator().manual_seed(dist.get_rank())
    noise = [torch.randn(8, *shape, generator=random).to(device, t) for shape, t in KINDS]
    weights = [nn.Parameter(torch.ones_like(values[0])) for values in noise]
    optimizer = ours(None, SPARSE, weights, max_grad_norm=1.0, **OVERLAP, **options)

    def term(k, i):
        if streams is None:
            return (weights[k] * noise[k][i]).sum()
        main, own = torch.cuda.current_stream(), streams[k % len(streams)]
        own.wait_stream(main)
        with torch.cuda.stream(own):
            hold_back()
            value = (weights[k] * noise[k][i]).sum()
        main.wait_stream(own)
        value.record_stream(main)
        return value

    for step in range(4):
        with optimizer.no_sync():
            sum(term(k, 2 * step) for k in range(len(weights))).backward()
        sum(term(k, 2 * step + 1) for k in range(len(weights))).backward()
        optimizer.step()
    optimizer.deliver()
    return torch.cat([p.detach().float().flatten() for p in weights]).cpu()


def is_bitwise_the_cpu(**options):
    """Every gradient is a batch of its own, so the next one may get its memory."""
    expected = trained("cpu", process_group=dist.new_group(backend="gloo"), **options)
    with mock.patch.multiple(scape._step.gradient_queue, BATCH_BYTES=1, BATCH_FRACTION=0):
        assert torch.equal(trained(machine.device(), **options), expected)
    streams = [torch.cuda.Stream(), torch.cuda.Stream()]
    assert torch.equal(trained(machine.device(), streams, **options), expected)


def reuses_the_memory_of_gradients():
    weights = [nn.Parameter(torch.ones(16, 16, device=machine.device())) for _ in range(24)]
    with mock.patch.object(scape._step.gradient_queue, "BATCH_BYTES", 1):
        optimizer = ours(None, SPARSE, weights, **OVERLAP)
    addresses = set()
    for p in weights:
        p.register_post_accumulate_grad_hook(lambda p: addresses.add(p.grad.data_ptr()))
    for _ in range(2):
        addresses.clear()
        loss = sum((p * (1.0 + dist.get_rank())).sum() for p in weights)
        hold_back()
        loss.backward()
        optimizer.step()
    assert len(addresses) <= 6  # two batches of two, and what autograd holds meanwhile


def reuses_them_in_a_node():
    """The last pass's gradients are freed although they follow a bucket's reduce-scatter."""
    weights = [nn.Parameter(torch.ones(16, 16, device=machine.device())) for _ in range(24)]
    with mock.patch.object(scape._step.gradient_queue, "BATCH_BYTES", 1):
        optimizer = ours(None, SPARSE, weights, ranks_per_node=2, **OVERLAP)
    for _ in range(2):
        for is_last in False, False, True:
            addresses = set()
            hooks = [p.register_hook(lambda g, a=addresses: a.add(g.data_ptr())) for p in weights]
            loss = sum((p * (1.0 + dist.get_rank())).sum() for p in weights)
            hold_back()
            with nullcontext() if is_last else optimizer.no_sync():
                loss.backward()
            for hook in hooks:
                hook.remove()
            assert len(addresses) <= 6, is_last
        optimizer.step()


@on_ranks(2)
def test_a_node_frees_the_gradients_of_micro_batches():
    reuses_them_in_a_node()
    is_bitwise_the_cpu(ranks_per_node=2)


def groups_what_starts_together():
    """Each dtype has an all-gather of its masks. A delayed step sends all dtypes at once."""
    kinds, start = [], grouped._Launch.start

    def noting(launch):
        kinds.extend(second.func for second in launch.unstarted[1:2])
        start(launch)

    with mock.patch.object(grouped._Launch, "start", noting):
        trained(machine.device())
        assert kinds.count(dist.all_to_all) == 4
        trained(machine.device(), delay=1, delay_start=3)
    assert dist.all_to_all_single in kinds


def streams():
    is_bitwise_the_cpu()
    reuses_the_memory_of_gradients()
    groups_what_starts_together()


def test_streams(ranks):
    ranks(2, streams)


@on_ranks(2)
def test_a_large_bucket_is_sent_before_the_last_gradient():
    """The two buckets' messages together just exceed what may share an all-to-all."""
    weights = [nn.Parameter(torch.ones(rows, 512, device=machine.device())) for rows in (8, 1024)]
    optimizer = ours(None, params=weights, overlap_backward=True, buckets=2)
    sum(p.sum() * dist.get_rank() for p in weights).backward()
    optimizer.step()
    with logged() as calls:
        early = []
        weights[0].register_hook(lambda _: early.extend(call.name for call in calls))
        sum(p.sum() * dist.get_rank() for p in weights).backward()
    optimizer.step()
    assert "all_to_all_single" in early


@on_ranks(2)
def test_the_agreement_takes_no_trip_of_its_own():
    weights = [nn.Parameter(torch.ones(16, 16, device=machine.device())) for _ in range(2)]
    optimizer = ours(None, SPARSE, weights, max_grad_norm=1.0, **OVERLAP)
    for _ in range(4):  # the last step has no audit
        weights[dist.get_rank()].sum().backward()
        with logged() as calls:
            optimizer.step()
    gathers = [call for call in calls if call.name != "all_to_all_single"]
    assert len(gathers) == 3  # the norm, the changes and the next mask
    assert [int(entry["step"]) for entry in optimizer.adamw_state_dict()["state"].values()] == [
        4,
        4,
    ]


@on_ranks(2)
def test_a_deleted_optimizer_frees_its_memory():
    for options, in_step in ({}, False), (OVERLAP, False), (OVERLAP, True):
        model = nn.Linear(128, 128).to(machine.device())
        optimizer = ours(model, SPARSE, **options)
        train(model, optimizer, 2, lambda m, _: m.weight.sum() * dist.get_rank())
        if in_step:
            with optimizer.no_sync():
                model.weight.sum().backward()
        gc.collect()
        left = torch.cuda.memory_allocated() - optimizer._replica.comm.memory.nbytes
        del optimizer
        gc.collect()
        torch.cuda.synchronize()
        deadline = time.monotonic() + 30
        while torch.cuda.memory_allocated() > left and time.monotonic() < deadline:
            time.sleep(0.05)  # for torch's watchdog
        assert torch.cuda.memory_allocated() <= left, (options, in_step)


@on_ranks(1)
def test_a_captured_step_is_refused():
    for options in {}, OVERLAP:
        model, x = mlp(), torch.ones(2, 32, device=machine.device())
        optimizer = ours(model, SPARSE, **options)
        stream = torch.cuda.Stream()
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            train(model, optimizer, 2)
        passes = [lambda m=model, x=x: m(x).sum().backward()] if options else []
        for work in optimizer.step, optimizer.flush, *passes:
            capture = torch.cuda.graph(torch.cuda.CUDAGraph(), stream=stream)
            with capture, pytest.raises(RuntimeError, match=r"scape: .* cannot be captured"):
                x.add_(0)  # torch warns of an empty graph
                work()
        model.zero_grad()
        train(model, optimizer, 1)
        assert optimizer.report()["step"] == 2
