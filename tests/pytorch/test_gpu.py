# SPDX-License-Identifier: Apache-2.0
"""What only GPUs have: streams, a current device, pinned memory, and a host that runs ahead."""

import os
from contextlib import nullcontext

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import need_gpus, on_ranks
from reference import SPARSE, mlp, no_warning, one_warning, ours, train
from scape._engine import upload
from torch import nn

pytestmark = pytest.mark.gpu_only
SHAPES = machine.size(((300, 257), (64, 1024), (129,)), emulated=((9, 257), (2, 1024), (129,)))


def stepped(device, kind=scape.SparseAdamW, dtype=torch.float32, around=None, **options):
    """The weights after steps on gradients that depend only on the rank. `around` is a context
    manager for each step, which has to order it after the current stream and before it again."""
    random = torch.Generator().manual_seed(dist.get_rank())

    def noise(shape):
        return torch.randn(shape, generator=random).to(device, dtype)

    weights = [nn.Parameter(noise(shape)) for shape in SHAPES]
    optimizer = kind(weights, 1e-2, **SPARSE, **options)
    for _ in range(24):  # beyond the staleness bound
        for p in weights:
            p.grad = noise(p.shape)
        with around(weights) if around else nullcontext():
            optimizer.step()
    return torch.cat([p.detach().flatten() for p in weights]).cpu()


@pytest.mark.parametrize("count", [1, 2])
@on_ranks()
def test_weights_are_bitwise_those_of_the_cpu(count):
    gloo = dist.new_group(backend="gloo")
    for options in (
        {},
        {"wire": "float32", "lag": 0},
        {"wire": "float8", "block_length": 16},
        {"wire": "ternary", "block_length": 8},
        {"wire": "bfloat16", "kind": scape.SparseAdamS},
        {"max_grad_norm": 1.0},
        {"dtype": torch.bfloat16},
        {"dtype": torch.float16},
    ):
        expected = stepped("cpu", process_group=gloo, **options)
        assert torch.equal(stepped(machine.device(), **options), expected), options


class SideStream:
    """The gradients become right only late, and on the side stream alone."""

    def __init__(self, weights):
        self.weights, self.main, self.side = (
            weights,
            torch.cuda.current_stream(),
            torch.cuda.Stream(),
        )

    def __enter__(self):
        for p in self.weights:
            p.grad.neg_()
        self.side.wait_stream(self.main)
        torch.cuda.set_stream(self.side)
        torch.cuda._sleep(20_000_000)  # cycles
        for p in self.weights:
            p.grad.neg_()

    def __exit__(self, *_):
        torch.cuda.set_stream(self.main)
        self.main.wait_stream(self.side)


@pytest.mark.parametrize("count", [1, pytest.param(2, marks=pytest.mark.core)])
@on_ranks()
def test_a_step_runs_on_the_current_stream(count):
    assert torch.equal(stepped(machine.device(), around=SideStream), stepped(machine.device()))


def with_another_current_device():
    other = torch.cuda.device(1 - dist.get_rank())
    assert torch.equal(stepped(machine.device(), around=lambda _: other), stepped(machine.device()))
    with other, pytest.raises(RuntimeError, match="not the current device"):
        ours(mlp())


def test_another_device_may_be_current_during_a_step(ranks):
    need_gpus(2)
    ranks(2, with_another_current_device)


@pytest.mark.parametrize("count", [1, pytest.param(2, marks=pytest.mark.core)])
@on_ranks()
def test_an_offloaded_residual_frees_gpu_memory_and_changes_no_bit(count):
    device = machine.device()
    assert torch.equal(stepped(device, offload_residual=True), stepped(device))
    sizes = []
    for offload in False, True:
        model = nn.Linear(2048, machine.size(2048, emulated=32), bias=False).to(device)
        optimizer = ours(model, SPARSE, offload_residual=offload)
        sizes.append(sum(b.comm.memory.nbytes for b in optimizer._replica.parameter_sets))
    assert sizes[0] - sizes[1] == pytest.approx(4 * model.weight.numel(), rel=0.01)


@pytest.mark.parametrize("count", [pytest.param(1, marks=pytest.mark.core), 2])
@on_ranks()
def test_an_ordinary_step_does_not_wait_for_the_device(count):
    for options in {}, {"max_grad_norm": 1.0}, {"offload_residual": True}:
        model = mlp()
        optimizer = ours(model, SPARSE, **options)
        train(model, optimizer, 20)  # the next audit is in step 32
        optimizer.gradient_norm()  # CUDA may wait when it first loads a kernel
        x = torch.randn(4, 32).to(machine.device())
        model(x).square().mean().backward()
        # Torch's debug mode sees only torch's own waits, and the busy device reveals any other.
        torch.cuda._sleep(4_000_000_000)  # cycles
        busy = torch.cuda.current_stream().record_event()
        torch.cuda.set_sync_debug_mode("error")
        optimizer.step()
        optimizer.gradient_norm()
        torch.cuda.set_sync_debug_mode("default")
        assert not busy.query(), options


@on_ranks(1)
def test_the_table_of_many_tensors_is_uploaded_from_pinned_memory():
    pinned = []

    class Copies(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function, _, args=(), kwargs=None):
            if function is torch.Tensor.to:
                pinned.append(args[0].is_pinned())
            return function(*args, **(kwargs or {}))

    for length in upload.ASYNCHRONOUS_BYTES, upload.ASYNCHRONOUS_BYTES + 1:
        data = bytearray(os.urandom(length))
        with Copies():
            values = upload.upload(data, torch.uint8, machine.device())
        assert values.is_cuda and bytes(values.tolist()) == data
    assert pinned == [False, True]


@on_ranks(2)
def test_the_delay_warns_of_nccl_s_implicit_launch_order():
    weights = [nn.Parameter(torch.ones(8, 8, device=machine.device()))]
    for value, delay in ("0", 1), ("1", 0), ("1", 1):  # NCCL itself keeps the first value
        os.environ["NCCL_LAUNCH_ORDER_IMPLICIT"] = value
        warns = value == "1" and delay and dist.get_rank() == 0
        with one_warning("NCCL_LAUNCH_ORDER_IMPLICIT") if warns else no_warning():
            scape.SparseAdamW(weights, delay=delay)


@on_ranks(2)
def test_options_that_differed_are_named_at_the_next_audit():
    model = mlp()
    optimizer = ours(model, SPARSE)
    group = optimizer.param_groups[0]
    with no_warning():
        train(model, optimizer, 5)
        group["lr"] *= 1 + dist.get_rank()
        train(model, optimizer, [5])
        group["lr"] /= 1 + dist.get_rank()
        train(model, optimizer, [6, 7])
    with pytest.raises(RuntimeError, match="lr of group 0"):
        train(model, optimizer, [8])
