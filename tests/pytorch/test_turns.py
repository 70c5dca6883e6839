# SPDX-License-Identifier: Apache-2.0
"""Parts of a model that train in turns, as PEFT's adapters and LISA's layers do."""

import copy
import math
from typing import NamedTuple

import machine
import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import equal_on_all_ranks, flat, gap, loss, mlp, no_warning, ours, theirs, train
from torch import nn

RECIPE = {"recipe": "recommended", "ramp_steps": 8}
PLAIN = {"delay": 0}
on_host = pytest.mark.gloo_only("long runs, whose steps are the same on every device")


class Schedule(NamedTuple):
    turn: int
    resets: bool = False  # Every turn begins by removing all entries of opt.state.
    freezes: bool = True  # Otherwise the idle parts are merely unused.
    parts: int = 2


class Run:
    """Each of the model's parts is a network of its own, and one of them trains at a time."""

    def __init__(self, schedule, options, dtype=torch.float32, lr=1e-3):
        """`options` is None for AdamW."""
        self.schedule = schedule
        self.model = model = nn.ModuleList(mlp() for _ in range(schedule.parts)).to(dtype)
        if options is None:
            self.optimizer = theirs(model, lr=lr)
        else:
            self.optimizer = ours(model, {**RECIPE, **options}, lr=lr)

    def begin(self, step):
        """Returns the part whose turn it is."""
        turn, resets, freezes, parts = self.schedule
        active = self.model[step // turn % parts]
        for part in self.model:
            part.requires_grad_(part is active or not freezes)
        if resets and step % turn == 0:
            self.optimizer.state.clear()
        return active

    def train(self, *steps, loss=loss):
        for step in range(*steps):
            active = self.begin(step)
            train(self.model, self.optimizer, [step], lambda _, step: loss(active, step))  # noqa: B023
        return self

    def weights(self):
        self.optimizer.deliver()
        assert equal_on_all_ranks(self.model)
        return flat(self.model)

    @torch.no_grad()
    def progress(self):
        """Returns how far each part's validation loss has fallen."""

        def validate(part):
            return sum(loss(part, step, rank=0) for step in range(1000, 1016))

        return torch.stack([validate(mlp()) - validate(part) for part in self.model])


def share_of_adamw(schedule, options, dtype):
    """Returns each part's progress in 50 steps of its own, relative to AdamW's."""
    steps = 50 * schedule.parts
    with no_warning():
        run = Run(schedule, options, dtype).train(steps)
        run.weights()
    return run.progress() / Run(schedule, None).train(steps).progress()


@on_host
@pytest.mark.parametrize(
    "schedule, options, dtype",
    [
        (Schedule(1), {}, torch.float32),
        (Schedule(1, parts=3), PLAIN, torch.float32),
        (Schedule(2), {"overlap_backward": False}, torch.bfloat16),
        (Schedule(1, resets=True), {}, torch.bfloat16),
        (Schedule(3, resets=True, freezes=False), {}, torch.float32),
        (Schedule(10, resets=True), {"delay": 0}, torch.float32),
    ],
    ids=str,
)
@on_ranks(2)
def test_turns_cost_no_progress(schedule, options, dtype):
    """So short a run lacks the updates of its last few steps, with or without turns."""
    without_turns = share_of_adamw(Schedule(1, parts=1), options, dtype)
    shares = share_of_adamw(schedule, options, dtype)
    assert shares.min() > 0.93 * without_turns > 0.7, (shares, without_turns)


def at_first_weights(part, step):
    """A loss whose gradient does not depend on the weights."""
    gradients = torch.autograd.grad(loss(first := mlp(), step), [*first.parameters()])
    return sum((p * gradient).sum() for p, gradient in zip(part.parameters(), gradients))


@pytest.mark.parametrize("count, options", [(2, {}), (3, PLAIN), (4, {"ranks_per_node": 2})])
@on_ranks()
def test_unfreezing_gives_a_matrix_the_updates_of_an_unused_one(count, options):
    runs = [Run(Schedule(3, freezes=freezes), options) for freezes in (True, False)]
    frozen, unused = (run.train(16, loss=at_first_weights) for run in runs)
    before = flat(frozen.model[0])
    for run in runs:
        run.train(16, 18, loss=at_first_weights)
    assert gap(frozen.model[0], before) == 0
    extra = frozen.optimizer.memory()["residual"] - unused.optimizer.memory()["residual"]
    dist.all_reduce(extra := torch.tensor(extra, device=machine.device()))
    nodes = dist.get_world_size() // options.get("ranks_per_node", 1)
    assert extra == 2 * frozen.model[0][0].weight.nbytes * nodes
    for run in runs:
        run.train(18, 19, loss=at_first_weights).weights()
    assert frozen.optimizer.report()["bytes"] == unused.optimizer.report()["bytes"]
    for layer in 0, 2:
        a, b, start = (part[layer].weight for part in (frozen.model[0], unused.model[0], mlp()))
        assert gap(a, b) < 0.002 * gap(b, start)


@pytest.mark.parametrize(
    "count, schedule, options, dtype",
    [
        (2, Schedule(1), {}, torch.float32),
        (2, Schedule(3, resets=True), {}, torch.bfloat16),
        (3, Schedule(2, resets=True, freezes=False), PLAIN, torch.float32),
        (4, Schedule(3, resets=True), {"ranks_per_node": 2}, torch.float32),
    ],
    ids=str,
)
@on_ranks()
def test_a_checkpoint_from_any_step_resumes_bitwise(count, schedule, options, dtype):
    expected = Run(schedule, options, dtype).train(20).weights()
    run = Run(schedule, options, dtype).train(3)
    for step in range(3, 15):
        saved, run = run, Run(schedule, options, dtype)
        run.optimizer.load_state_dict(copy.deepcopy(saved.optimizer.state_dict()))
        run.model.load_state_dict(saved.model.state_dict())
        run.train(step, step + 1)
    assert torch.equal(run.train(15, 20).weights(), expected)


def deferred_of(optimizer):
    (each,) = optimizer._replica.parameter_sets
    return {each.parameters[i].name: update.tolist() for i, update in each.turns.deferred.items()}


@on_ranks(2)
def test_deferred_updates_outlast_resharding_and_new_parameters():
    run = Run(Schedule(6), {}).train(11)
    run.optimizer.deliver()
    deferred, state = deferred_of(run.optimizer), copy.deepcopy(run.optimizer.state_dict())
    assert deferred.keys() == {"0.0.weight", "0.2.weight"}

    dist.all_gather_object(states := [None, None], state)
    groups = [dist.new_group([rank]) for rank in range(2)]
    alone = Run(run.schedule, {"process_group": groups[dist.get_rank()]}).optimizer
    alone.load_state_dict(states)
    assert deferred_of(alone) == deferred

    alone.load_state_dict(run.optimizer.adamw_state_dict())
    assert deferred_of(alone) == {}

    state["state"][0]["scape"][f"{dist.get_rank()}-deferred"][-100] ^= dist.get_rank()
    with pytest.raises(ValueError, match="rank 1: the state's deferred updates are corrupt"):
        run.optimizer.load_state_dict(state)

    run.optimizer.add_param_group({"params": mlp().parameters()})
    run.optimizer.state_dict()
    assert deferred_of(run.optimizer) == deferred


@pytest.mark.parametrize("options", [{}, PLAIN], ids=str)
@on_ranks(2)
def test_a_reset_of_rewritten_weights_leaves_nothing(options):
    """The script restarts a frozen part, whose step in flight has an update for it."""
    run = Run(Schedule(3, resets=True), {"weight_decay": 0, **options}).train(17)
    run.model[0].load_state_dict(mlp().state_dict())
    for p in run.model[0].parameters():
        del run.optimizer.state[p]
    run.train(17, 21, loss=lambda part, step: 0 * loss(part, step)).weights()
    assert gap(run.model[0], mlp()) == 0


@on_host
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@on_ranks(2)
def test_the_updates_of_a_long_freeze_stay_bounded(dtype):
    run = Run(Schedule(20), {}, dtype, lr=1e-4).train(21)
    first = run.model[0][0].weight
    first.data[0, 0] = -math.inf
    before = first.detach().clone()
    train(run.model[1], run.optimizer, range(21, 130))
    deferred = deferred_of(run.optimizer)
    train(run.model[1], run.optimizer, range(130, 200))
    if dtype == torch.bfloat16:  # Its rounding noise never ends, and must not add up.
        assert deferred_of(run.optimizer) == deferred
    run.train(200, 201, loss=lambda part, _: sum(0 * p[1:].sum() for p in part.parameters()))
    run.optimizer.deliver()
    assert first[0, 0] == -math.inf
    assert 0 < gap(first[1:], before[1:]) < 26 * 1e-4 + 2**-10  # the staleness bound, and one ulp
