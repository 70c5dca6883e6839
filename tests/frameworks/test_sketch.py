# SPDX-License-Identifier: Apache-2.0
"""The estimate of the mean gradient's norm, for gradients with structure."""

from __future__ import annotations

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from scape.integrations._shared.clipping import DeferredClipping
from torch.utils._python_dispatch import TorchDispatchMode


def gradients():
    """Yields this rank's gradients for one model at a time."""
    rank = dist.get_rank()
    torch.manual_seed(0)
    shared, column, row = torch.randn(1024, 1024), torch.randn(2048, 1), torch.randn(1, 1024)
    torch.manual_seed(1 + rank)
    yield "independent", [torch.randn(1024, 1024), torch.randn(100)]
    yield "opposite", [shared * (1 - 2 * rank) + 0.01 * torch.randn(1024, 1024)]
    yield "rank one", [column * row]
    yield "rank one with positive inputs", [column * row.abs()]
    yield "equal layers", [row.clone() for _ in range(50)]
    yield "many equal layers", [shared[:256].clone() for _ in range(12)]
    yield "one spike", [torch.zeros(300_000).index_fill(0, torch.tensor([7]), 1e6)]
    yield "bfloat16, transposed", [shared.bfloat16().t()]
    if not machine.emulated():  # the emulator has no sparse tensors
        yield "sparse", [row.to_sparse()]


def estimate(tensors, missing=()):
    parameters = [torch.empty_like(g.to_dense(), device=machine.device()) for g in tensors]
    optimizer = scape.SparseAdamW([p.requires_grad_() for p in parameters], density=1)
    for i, (p, gradient) in enumerate(zip(parameters, tensors)):
        p.grad = None if i in missing else gradient.to(machine.device())
    return DeferredClipping(optimizer).norm().item()


@on_ranks(2)
def test_estimates():
    for name, tensors in gradients():
        mean = (
            torch.cat([g.to_dense().double().flatten() for g in tensors]).to(machine.device()) / 2
        )
        dist.all_reduce(mean)
        assert estimate(tensors) == pytest.approx(mean.norm().item(), rel=0.12), name

    first = dist.get_rank() == 0
    pair = [torch.ones(1), torch.full((1000,), 1.0 if first else -1.0)]
    assert estimate(pair, missing=[0] if first else []) == pytest.approx(0.5)
    assert estimate([torch.full((3,), torch.inf if first else 0.0)]) == torch.inf


@on_ranks(2)
def test_launches_do_not_grow_with_the_tensors():
    def count(tensors):
        model = torch.nn.ParameterList([torch.ones(600, 500) for _ in range(tensors)])
        optimizer = scape.SparseAdamW(model.to(machine.device()).parameters(), density=1)
        sum(p.sum() for p in model).backward()
        calls = []

        class Counter(TorchDispatchMode):
            def __torch_dispatch__(self, function, types, args=(), kwargs=None):
                if not function.is_view:  # a view launches nothing
                    calls.append(function)
                return function(*args, **kwargs or {})

        with Counter():
            DeferredClipping(optimizer).norm()
        return len(calls)

    count(1)  # makes the signs
    assert count(6) == count(1)
