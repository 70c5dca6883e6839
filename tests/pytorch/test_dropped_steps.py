# SPDX-License-Identifier: Apache-2.0
"""With overlap_backward, all ranks go on from memory after a failed or dropped backward pass."""

import copy
from contextlib import nullcontext
from unittest import mock

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from reference import (
    CLOSE,
    DENSE,
    SPARSE,
    equal_on_all_ranks,
    flat,
    gap,
    one_warning,
    ours,
    train,
)
from regrouping import Member
from scape import _frameworks
from scape._step.drop import MOST_IN_A_ROW
from test_overlap_scripts import OVERLAP, deep, fail, fail_unseen, plain_loss

AT, STEPS = 2, 4
DELAY = {"delay": 1, "delay_start": 1}
NODES = {"ranks_per_node": 2}
DAMPED = {"damping": 4}  # step AT observes


class Script:
    """Its methods take the place of the backward pass of step AT."""

    def __init__(self, options):
        self.model = deep()
        self.optimizer = ours(self.model, **options)
        self.scaler = scape.GradScaler(machine.device().type, init_scale=64)

    def run(self, event, ranks):
        for step in range(STEPS):
            event(self) if step == AT and dist.get_rank() in ranks else self.backward(step)
            self.scaler.step(self.optimizer)
            self.scaler.update()
            self.optimizer.zero_grad()
        self.optimizer.deliver()
        return self

    def backward(self, step=AT, factor=1):
        self.scaler.scale(plain_loss(self.model, step) * factor).backward()

    def overflows(self):
        self.backward(factor=torch.inf)

    def steps(self):
        fail(self.model, 1 + dist.get_rank() % 2, self.scaler.scale)

    def clears(self):
        self.steps()
        self.optimizer.zero_grad()

    def repeats(self):
        self.steps()
        self.backward()

    def retries(self):
        self.clears()
        self.clears()
        with self.optimizer.no_sync():
            self.backward(factor=0.5)
        self.backward(factor=0.5)

    def accumulates(self):
        with self.optimizer.no_sync():
            self.backward(8)
            self.clears()
        self.backward()

    def differs(self):
        """One rank has sent nothing, and the others everything."""
        with self.optimizer.no_sync() if dist.get_rank() == 0 else nullcontext():
            self.backward(8)
        self.model.zero_grad()
        self.backward()

    def changes_scale(self):
        fail_unseen(self.model)
        self.model.zero_grad(set_to_none=False)
        self.backward()


def outcomes(options, cases):
    """A case has the result of the same script without the overlap, or of a skipped step."""
    for name, who, skips in cases:
        ranks = range(1 if who == "one" else dist.get_world_size())
        event = getattr(Script, name)
        found = Script({**options, **OVERLAP}).run(event, ranks)
        right = Script(options).run(Script.overflows if skips else event, ranks)
        assert gap(found.model, right.model) < CLOSE, (name, who)
        assert equal_on_all_ranks(found.model) and found.scaler.get_scale() == 64, (name, who)


def test_a_drop_costs_at_most_a_step(ranks):
    cases = [("retries", "one", True), ("retries", "all", False), ("accumulates", "one", False)]
    more = [("steps", "one", False), ("differs", "all", False), ("changes_scale", "all", False)]
    more += [(name, who, True) for name in ("clears", "repeats") for who in ("one", "all")]
    ranks(2, outcomes, {"max_grad_norm": 0.05}, machine.size(cases + more, emulated=cases[:2]))


def test_with_a_delay_it_costs_nothing(ranks):
    names = ["differs", "steps", "clears", "repeats", "retries", "accumulates"]
    cases = [(name, "one", False) for name in names] + [("retries", "all", False)]
    ranks(2, outcomes, DELAY, machine.size(cases, emulated=cases[:1]))


@pytest.mark.parametrize("delay", [{}, pytest.param(DELAY, marks=pytest.mark.slow)])
def test_in_a_hierarchy(ranks, delay):
    cases = [("accumulates", "one", True), ("steps", "one", False), ("retries", "all", bool(delay))]
    count = machine.size(4, emulated=2)
    ranks(count, outcomes, {**NODES, **delay}, machine.size(cases, emulated=cases[:1]))


@pytest.mark.parametrize("options", [DELAY, {}])
def test_a_dropped_gradient_shapes_no_basis(ranks, options):
    cases = [(name, "one", not options) for name in ("retries", "clears")]
    cases += [("accumulates", "one", False), ("steps", "one", False)]
    ranks(2, outcomes, {**options, **DAMPED}, machine.size(cases, emulated=cases[:1]))


def between_two_refreshes():
    """Step 34 observes, and step 36 refreshes."""
    for options in {}, DELAY, NODES, {**NODES, **DELAY}:
        ends = []
        for batch in 50, 51:
            model = deep()
            optimizer = ours(model, **OVERLAP, **DAMPED, **options)
            train(model, optimizer, 34)
            plain_loss(model, batch).backward()
            optimizer.zero_grad()
            train(model, optimizer, range(34, 39))
            optimizer.deliver()
            ends.append(flat(model))
        assert torch.equal(*ends), options


@pytest.mark.gloo_only("the cases above cover the streams")
def test_a_gradient_dropped_between_refreshes_shapes_no_basis(ranks):
    ranks(2, between_two_refreshes)


def leaves_no_trace():
    """The dropped gradients have opposite signs, and are so large that they select one mask."""
    for options in {}, DELAY, {"offload_residual": True}:
        ends = []
        for factor in 2.0**50, -(2.0**50):
            model = deep()
            optimizer = ours(model, SPARSE, **OVERLAP, **options)
            train(model, optimizer, 2)
            (plain_loss(model, 9) * factor).backward()
            optimizer.zero_grad()
            with one_warning("zero_grad()", "error-feedback residual"):
                train(model, optimizer, [2, 3])
            optimizer.deliver()
            ends.append(flat(model))
        assert torch.equal(*ends) and equal_on_all_ranks(model), options


def between_steps():
    """The last batch of an epoch is dropped."""
    for options, call in [({}, "flush"), (DELAY, "deliver"), ({}, "state_dict"), (DELAY, "load")]:
        model, twin = deep(), deep()
        optimizer, plain = ours(model, **OVERLAP, **options), ours(twin, **options)
        train(model, optimizer, 2), train(twin, plain, 2)
        saved = copy.deepcopy(optimizer.state_dict())
        fail(model, 1 + dist.get_rank())
        optimizer.zero_grad()
        optimizer.load_state_dict(saved) if call == "load" else getattr(optimizer, call)()
        for each in (model, optimizer), (twin, plain):
            each[1].deliver()
            train(*each, [2])
            each[1].deliver()
        assert gap(model, twin) < CLOSE, call


def in_every_step():
    model = deep()
    optimizer = ours(model, SPARSE, **OVERLAP)
    norm = _frameworks.NormEstimate(optimizer, of_freed=True)
    for step in range(1, MOST_IN_A_ROW + 1):
        (plain_loss(model, 9) * torch.inf).backward()
        optimizer.zero_grad()
        plain_loss(model, step).backward()
        assert 0 < norm() < 1
        refusal = pytest.raises(RuntimeError, match="cannot be dropped in every step")
        with refusal if step == MOST_IN_A_ROW else nullcontext():
            optimizer.step()


def with_a_follower():
    model = deep()
    second = ours(model, params=model[2:].parameters(), **OVERLAP)
    first = ours(model, params=model[:2].parameters(), also_steps=second, **OVERLAP)
    train(model, first, 2)
    before = flat(model)
    if dist.get_rank() == 0:
        fail(model)
        first.zero_grad()
    train(model, first, [2])
    assert torch.equal(flat(model), before)
    train(model, first, [3])
    assert gap(model, before) > 0 and equal_on_all_ranks(model)


def after_a_regroup():
    """Each call counts once. Running out of memory within the optimizer takes another regroup."""
    member = Member({**DENSE, **OVERLAP}, deep)
    member.regroup([0, 1])
    member.train(2)
    model, optimizer = member.model, member.optimizer
    fail(model)
    optimizer.zero_grad()
    member.train(2)
    assert _frameworks.calls(optimizer) == 4 and optimizer.report()["skipped_steps"] == 1
    engine, before = optimizer._replica.parameter_sets[0].engine, flat(model)
    dist.barrier()
    failing = mock.patch.object(engine, "add_gradients", side_effect=torch.OutOfMemoryError)
    with failing if dist.get_rank() == 0 else nullcontext(), pytest.raises(scape.PeerError):
        member.train(1)
    assert member.regroup([0, 1]) == (4, []) and torch.equal(flat(model), before)
    member.train(1)
    assert equal_on_all_ranks(model)


@pytest.mark.gloo_only("the cases above cover the streams")
@pytest.mark.parametrize(
    "case", [leaves_no_trace, between_steps, in_every_step, with_a_follower, after_a_regroup]
)
def test_around_a_drop(ranks, case):
    ranks(2, case)
