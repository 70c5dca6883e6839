# SPDX-License-Identifier: Apache-2.0
"""A step works on the tensors that the parameters have, wherever a script puts them."""

import weakref

import machine
import pytest
import torch
from forking import on_ranks
from reference import CLOSE, SPARSE, flat, gap, loss, mlp, ours, theirs, train
from scape._step import sketch
from torch import nn


def twin_layers():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 32)).to(machine.device())


def exchange(p, q):
    p.data, q.data = q.data, p.data


def replace(p, _):
    p.data = 0.9 * p.data


def tie(p, q):
    p.data = q.data


def transpose_memory(p, _):
    p.data = p.data.T.contiguous().T


def leave_gaps(p, _):
    p.data = p.data.repeat_interleave(2, 1)[:, ::2]


@pytest.mark.parametrize("ranks_per_node", [1, 2])
@on_ranks(2)
def test_a_script_may_replace_the_data_of_parameters(ranks_per_node):
    for change in (exchange, replace, tie, transpose_memory, leave_gaps):
        models, old = (twin_layers(), twin_layers()), []
        sparse = ours(models[0], weight_decay=0, ranks_per_node=ranks_per_node)
        for model, optimizer in zip(models, (sparse, theirs(models[1], weight_decay=0))):
            train(model, optimizer, 3)
            old.append(model[0].weight.data)
            change(model[0].weight, model[2].weight)
            train(model, optimizer, range(3, 6))
        assert gap(*models) < CLOSE, change.__name__
        assert gap(*old) < CLOSE, change.__name__


@on_ranks(2)
def test_weights_stay_where_they_are_and_gradients_are_the_scripts():
    model = mlp()
    addresses = [p.data_ptr() for p in model.parameters()]
    optimizer = ours(model, SPARSE)
    loss(model, 0).backward()
    kept, before = model[0].weight.grad, flat(model[0].weight.grad).clone()
    other = weakref.ref(model[2].weight.grad)
    optimizer.step()
    optimizer.zero_grad()
    assert other() is None
    train(model, optimizer, range(1, 3))
    assert torch.equal(flat(kept), before)
    assert [p.data_ptr() for p in model.parameters()] == addresses


@on_ranks(1)
def test_the_logged_norm_sees_every_gradient_in_its_place():
    model = mlp()
    table = ours(model)._replica.parameter_sets[0].table
    loss(model, 0).backward()
    model[0].bias.grad = None
    tensors = [p.tensor for p in table.parameters]
    want = flat(torch.zeros_like(p) if p.grad is None else p.grad for p in tensors)
    for length in (1, 100, 2048, want.numel(), 10**6):
        sketch.PIECE = length
        found = [*sketch._pieces(table)]
        assert {piece.numel() for piece in found[:-1]} <= {sketch.PIECE}
        assert torch.equal(torch.cat(found), want)
