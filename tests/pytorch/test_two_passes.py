# SPDX-License-Identifier: Apache-2.0
"""With overlap_backward, sharpness-aware minimization is right or refused."""

from contextlib import nullcontext

import pytest
import torch
from reference import CLOSE, flat, gap, loss, mlp, no_warning, ours, train
from test_edited_weights import DAMPED, NODES, OVERLAP

pytestmark = pytest.mark.gloo_only("only the host decides")


def sam_step(model, optimizer, step, gradients):
    saved = [p.detach().clone() for p in model.parameters()]
    for p, gradient in zip(model.parameters(), gradients):
        if gradient is not None:
            p.data.add_(gradient, alpha=0.5)
    optimizer.zero_grad()
    loss(model, step).backward()
    for p, old in zip(model.parameters(), saved):
        p.data.copy_(old)
    optimizer.step()
    optimizer.zero_grad()


def through_grad():
    for options, syncs, start in ({}, True, 0), (DAMPED, False, 3), (NODES, True, 2):
        model = mlp()
        optimizer = ours(model, **OVERLAP, **options)
        train(model, optimizer, start)
        before = flat(model)
        with nullcontext() if syncs else optimizer.no_sync():
            loss(model, start).backward()
        with pytest.raises(RuntimeError, match="such as SAM"):
            sam_step(model, optimizer, start, [p.grad for p in model.parameters()])
        assert gap(model, before) == 0
        optimizer.flush()


def through_autograd():
    models = mlp(), mlp()
    for model, options in zip(models, ({}, OVERLAP)):
        optimizer = ours(model, delay=1, **options)
        with no_warning():
            for step in range(4):
                gradients = torch.autograd.grad(loss(model, step), [*model.parameters()])
                sam_step(model, optimizer, step, gradients)
            optimizer.deliver()
    assert gap(*models) < CLOSE


def logging_and_dropping_a_batch():
    model = mlp()
    optimizer = ours(model, **OVERLAP)
    for step in range(7):
        loss(model, step).backward()
        assert model[0].bias.grad is None
        if step not in (2, 5):
            optimizer.step()
        optimizer.zero_grad()


def with_dropout():
    model = mlp().append(torch.nn.Dropout(0.1))
    optimizer = ours(model, **OVERLAP)
    with pytest.raises(RuntimeError, match="such as SAM"):
        for step in range(8):
            loss(model, step).backward()
            sam_step(model, optimizer, step, [p.grad for p in model.parameters()])
    assert step == 7


def reading_only_a_bad_batch():
    """The gradients are read before the first step, and before several in a row."""
    models = mlp(), mlp()
    for model, options in zip(models, ({}, OVERLAP)):
        optimizer = ours(model, **options)
        for step in range(12):
            loss(model, step).backward()
            if step in (0, 4, 6, 8, 9):
                assert all(p.grad is None for p in model.parameters()) == bool(options)
            else:
                optimizer.step()
            optimizer.zero_grad()
    assert gap(*models) < CLOSE


CASES = through_grad, through_autograd, logging_and_dropping_a_batch, with_dropout


@pytest.mark.parametrize("case", [*CASES, reading_only_a_bad_batch])
def test_two_passes(ranks, case):
    ranks(2, case)
