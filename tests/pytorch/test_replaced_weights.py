# SPDX-License-Identifier: Apache-2.0
"""A delayed step in flight reaches only the weights for which it was computed."""

import copy

import machine
import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import equal_on_all_ranks, flat, gap, mlp, no_warning, ours, train
from test_delay import DELAYED, OVERLAP


def load(model, other):
    model.load_state_dict(other.state_dict())


def through_data(model, other):
    for p, q in zip(model.parameters(), other.parameters()):
        p.data.copy_(q)


def other_memory(model, other):
    for p, q in zip(model.parameters(), other.parameters()):
        p.data = q.data.clone()


def from_rank_0(model, other):
    if dist.get_rank() == 0:
        load(model, other)
    for p in model.parameters():
        dist.broadcast(p.data, 0)


@on_ranks(2)
def test_restored_weights_stay():
    """The run is that of a script which has called deliver() first."""
    cases = [(through_data, OVERLAP, False), (load, {}, True), (load, {"wire": "float32"}, False)]
    cases += [(other_memory, OVERLAP, True), (from_rank_0, {"ranks_per_node": 2}, False)]
    for replace, options, ends in machine.size(cases, emulated=cases[:1]):
        results = []
        for delivers in True, False:
            model = mlp().to(torch.bfloat16 if replace is other_memory else torch.float32)
            optimizer = ours(model, DELAYED, **options)
            train(model, optimizer, 1)
            best = copy.deepcopy(model)
            train(model, optimizer, [1, 2])
            if delivers:
                optimizer.deliver()
            replace(model, best)
            with no_warning():
                optimizer.deliver() if ends else train(model, optimizer, [3])
                assert gap(model, best) == 0 and not optimizer.report()["skipped"]
                train(model, optimizer, [4])
                optimizer.deliver()
            results.append(flat(model))
        # deliver() also drops the updates that error feedback holds for a replaced tensor.
        assert ends or torch.equal(*results)
        assert gap(model, best) > 0 and equal_on_all_ranks(model)


def swap_and_back(model, step):
    if dist.get_rank() == 0 and step % 2:
        own = copy.deepcopy(model)
        through_data(model, mlp())
        load(model, own)


def shrink_all(model, step):
    for p in model.parameters():
        p.data.mul_(0.99)


def clamp_one(model, step):
    model[0].bias.data.clamp_(max=0.01 if step == 3 else 1)


@pytest.mark.gloo_only("the rule is the same on GPUs")
@on_ranks(2)
def test_swaps_and_edits_keep_their_steps():
    for edit in swap_and_back, shrink_all, clamp_one:
        results = []
        for watches in True, False:
            model = mlp()
            optimizer = ours(model, DELAYED, delay_start=0)
            if not watches:
                optimizer._replica.edits.weights._judge = lambda *_: None
            for step in range(6):
                train(model, optimizer, [step])
                edit(model, step)
                if step == 1:
                    optimizer.load_state_dict(optimizer.state_dict())
            train(model, optimizer, [6])
            optimizer.deliver()
            results.append(flat(model))
        assert torch.equal(*results), edit
