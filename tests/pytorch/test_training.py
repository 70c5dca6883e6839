# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

import machine
import pytest
import torch
import torch.distributed as dist
from small_model import Model, loss
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import scape


def train_dense(steps: int) -> float:
    """The largest difference from DistributedDataParallel, clip_grad_norm_ and AdamW."""
    torch.manual_seed(dist.get_rank())  # both sides begin with rank 0's weights and buffers
    ours, theirs = Model(), Model()
    theirs.load_state_dict(ours.state_dict())
    ours.frozen.weight.grad = torch.ones_like(ours.frozen.weight)  # of a time when it was trained
    ddp = DistributedDataParallel(theirs, find_unused_parameters=True)
    sparse = scape.SparseAdamW(
        ours.groups(), 2e-3, density=1, wire="float32", max_grad_norm=0.1, model=ours
    )
    dense = torch.optim.AdamW(theirs.groups(), 2e-3, (0.9, 0.95))
    schedules = [torch.optim.lr_scheduler.CosineAnnealingLR(o, 100) for o in (sparse, dense)]
    worst = 0.0
    for step in range(machine.size(steps, emulated=8)):
        for model in (ours, ddp):
            for micro_batch in range(2):
                (loss(model, 2 * step + micro_batch) / 2).backward()
        norm = torch.nn.utils.clip_grad_norm_(ddp.parameters(), 0.1)
        for optimizer, schedule in zip((sparse, dense), schedules):
            optimizer.step()
            optimizer.zero_grad(set_to_none=step % 2 == 0)
            schedule.step()
        assert sparse.report()["gradient_norm"] == pytest.approx(norm.item(), rel=1e-4)
        for p, q in zip(ours.parameters(), theirs.parameters()):
            worst = max(worst, (p - q).abs().max().item())
    assert norm > 0.1  # it was clipped
    return worst


@pytest.mark.parametrize("count, steps", [(2, 100), (4, 12)])
def test_density_1_is_the_dense_optimizer(ranks, count, steps):
    assert all(worst < 1e-5 for worst in ranks(count, train_dense, steps))


def train_sparse(kind: type, wire: str) -> tuple[list[float], list[int], list[float]]:
    width, lr, steps = machine.size((64, 3e-3, 100), emulated=(32, 1.5e-2, 40))
    if wire == "ternary":  # in a narrow model, the mask and the padding outweigh 2-bit values
        width = 64
    model = Model(width)
    optimizer = kind(model.parameters(), lr, ramp_steps=steps // 4, wire=wire, model=model)
    losses, received = [], []

    def backward() -> float:
        optimizer.zero_grad()
        value = loss(model, len(losses))
        value.backward()
        return value.item()

    for _ in range(steps):
        losses.append(optimizer.step(backward))
        received.append(optimizer.report()["bytes"])
    weights = torch.cat([p.flatten() for p in model.parameters()])
    return losses, received, weights.tolist()


@pytest.mark.parametrize(
    "kind, wire",
    [
        (scape.SparseAdamW, "float4"),
        (scape.SparseAdamS, "float4"),
        (scape.SparseAdamW, "ternary"),
        (scape.SparseAdamW, "float8"),
        (scape.SparseAdamS, "bfloat16"),
    ],
)
def test_a_sparse_run_learns_with_few_bytes_and_equal_weights(ranks, kind, wire):
    results = ranks(2, train_sparse, kind, wire)
    for losses, received, weights in results:
        assert sum(losses[-10:]) / 10 < 0.25 * losses[0]
        assert received[-1] < 0.25 * received[0]
        assert weights == results[0][2]


def train_moved(moved: bool) -> list[float]:
    model = Model()
    optimizer = scape.SparseAdamW(model.parameters(), ramp_steps=0, model=model)
    for step in range(4):
        if step == 2 and moved:  # replaces the tensors of weights and gradients
            model.double()
            model.float()
        optimizer.zero_grad(set_to_none=False)
        loss(model, step).backward()
        optimizer.step()
    return torch.cat([p.flatten() for p in model.parameters()]).tolist()


def test_a_model_may_be_moved_between_steps(ranks):
    assert ranks(2, train_moved, True) == ranks(2, train_moved, False)


def start_with_a_part() -> list[float]:
    torch.manual_seed(dist.get_rank())
    model = Model()
    scape.SparseAdamW(model.hidden.parameters(), ramp_steps=0, model=model)
    return torch.cat([p.flatten() for p in model.parameters()]).tolist()


def test_what_is_not_trained_starts_equal_too(ranks):
    first, second = ranks(2, start_with_a_part)
    assert first == second


def train_embedding() -> bool:
    weights = []
    for sparse in (False, True):
        torch.manual_seed(1)
        model = nn.Embedding(50, 8, sparse=sparse).to(machine.device())
        optimizer = scape.SparseAdamW(model.parameters(), ramp_steps=0)
        for token in range(5):
            tokens = torch.tensor([token, dist.get_rank()], device=machine.device())
            model(tokens).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        weights.append(model.weight.detach().clone())
    return torch.equal(*weights)


@pytest.mark.not_emulated("sparse tensors")
def test_sparse_gradients_do_the_same(ranks):
    assert ranks(2, train_embedding) == [True, True]


def memory() -> tuple[dict[str, int], int]:
    model = nn.Linear(500, 1000).to(machine.device())
    optimizer = scape.SparseAdamW(model.parameters(), ramp_steps=0)
    return optimizer.memory(), sum(p.numel() for p in model.parameters())


def test_it_takes_the_memory_that_the_docs_say(ranks):
    for parts, n in ranks(2, memory):
        assert parts["residual"] == 4 * n
        assert parts["shard"] == pytest.approx(14 * n / 2, rel=0.1)
        assert parts["scratch"] == pytest.approx(n, rel=0.1)


def train_compiled(what: str) -> list[float]:
    torch.manual_seed(0)
    model = nn.Linear(8, 8).to(machine.device())
    optimizer = scape.SparseAdamW(model.parameters(), 1e-2, ramp_steps=0)
    take = torch.compile(optimizer.step, backend="eager") if what == "step" else optimizer.step
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1 / 3, 0.0, 19)

    def train(x: torch.Tensor) -> None:
        model(x).square().mean().backward()
        take()
        optimizer.zero_grad()

    if what == "all":
        train = torch.compile(train, backend="eager")
    for _ in range(21):
        train(torch.randn(4, 8).to(machine.device()))
        schedule.step()
    assert -1e-12 < optimizer.param_groups[0]["lr"] < 0  # by rounding: torch goes on too
    return model.weight.flatten().tolist()


@pytest.mark.slow
def test_steps_can_be_compiled(ranks):
    plain = ranks(2, train_compiled, "nothing")
    assert ranks(2, train_compiled, "step") == plain
    assert ranks(2, train_compiled, "all") == plain
