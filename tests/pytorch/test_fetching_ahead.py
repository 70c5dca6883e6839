# SPDX-License-Identifier: Apache-2.0
"""Loops that take the indices of micro_batches() before they need them."""

import itertools
from collections import deque
from types import SimpleNamespace

import pytest
import torch
from forking import on_ranks
from reference import flat, loss, mlp, no_warning, one_warning, ours
from scape._step import stopwatch
from torch import distributed as dist
from torch.utils.data import DataLoader

RECIPE = {"damping": 8, "delay": 1, "overlap_backward": True}
MODES = [RECIPE, {**RECIPE, "delay": 0}, {"damping": 8}]
on_host = pytest.mark.gloo_only("these cases need no device")


def ahead(indices, lead):
    waiting = deque()
    for i in indices:
        waiting.append(i)
        if len(waiting) > lead:
            yield waiting.popleft()
    yield from waiting


def trained(options, indices_of, to_none=True):
    model = mlp()
    optimizer = ours(model, options)
    with no_warning():
        for step, shares in enumerate([[3, 1], [1, 7], [0, 1]]):
            for i in indices_of(optimizer, step, shares):
                loss(model, step, i).backward()
            optimizer.step()
            model.zero_grad(to_none)
    optimizer.deliver()
    return flat(model)


@pytest.mark.parametrize("options", MODES, ids=str)
@on_ranks(2)
def test_fetching_ahead_changes_no_bit(options):
    def with_lead(lead):
        return lambda optimizer, _, shares: ahead(optimizer.micro_batches(8, shares), lead)

    for to_none in True, False:
        plain = trained(options, with_lead(0), to_none)
        for lead in 1, 3, 8:
            assert torch.equal(trained(options, with_lead(lead), to_none), plain)


def from_workers():
    class Part:
        def __iter__(self):
            yield from self.optimizer.micro_batches(8, self.shares)

    part = Part()
    loader = DataLoader(range(8), None, sampler=part, num_workers=1, persistent_workers=True)

    def loaded(optimizer, _, shares):
        part.optimizer, part.shares = optimizer, shares
        return loader

    plain = trained(RECIPE, lambda optimizer, _, shares: optimizer.micro_batches(8, shares))
    assert torch.equal(trained(RECIPE, loaded), plain)


def follows_speeds():
    clock = SimpleNamespace(now=0.0, perf_counter=lambda: clock.now)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stopwatch, "time", clock)
        for options, lead in itertools.product(MODES, (1, 10)):
            optimizer = ours(model := mlp(), options)
            for step in range(6):
                for i in ahead(optimizer.micro_batches(10), lead):
                    clock.now += 1 if dist.get_rank() else 4
                    loss(model, step, i).backward()
                optimizer.step()
                optimizer.zero_grad()
            optimizer.deliver()
            assert optimizer.report()["micro_batches_0"] == 2


def other_passes():
    for options, lead in itertools.product(MODES, (0, 1)):
        optimizer = ours(model := mlp(), options)
        for i in ahead(optimizer.micro_batches(6), lead):
            loss(model, 0, i).backward()
        with pytest.raises(RuntimeError, match="came after the loop over micro_batches"):
            loss(model, 1).backward()
            optimizer.step()
        optimizer = ours(model := mlp(), options)
        loss(model, 0).backward()
        with pytest.raises(RuntimeError, match="already has gradients.*micro_batches"):
            optimizer.micro_batches(6)
    optimizer = ours(model := mlp(), RECIPE)
    with one_warning("taken 3 indices", "run 2 backward passes"):
        for i in [*optimizer.micro_batches(6)][:2]:
            loss(model, 0, i).backward()
        optimizer.step()
    optimizer.deliver()


def pass_into_zeroed_gradients():
    for zeroings in 1, 2:
        optimizer = ours(model := mlp(), {"damping": 8})
        for step in range(2):
            for i in optimizer.micro_batches(4):
                loss(model, step, i).backward()
            optimizer.step()
            for _ in range(zeroings):
                model.zero_grad(set_to_none=False)
        loss(model, 2).backward()
        with pytest.raises(RuntimeError, match="already has gradients.*micro_batches"):
            optimizer.micro_batches(4)


@on_host
@pytest.mark.parametrize(
    "case", [from_workers, follows_speeds, other_passes, pass_into_zeroed_gradients]
)
def test_scripts_that_fetch_ahead(ranks, case):
    ranks(2, case)
