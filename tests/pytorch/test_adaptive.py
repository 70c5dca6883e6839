# SPDX-License-Identifier: Apache-2.0
"""The recipe "adaptive". tests/optim/test_adaptive.cpp tests its controller."""

import copy
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from recipes import announcements, settings
from reference import equal_on_all_ranks, flat, loss, mlp, ours, train
from regrouping import Member, everyone
from scape._engine.engine import Engine

ADAPTIVE = {"recipe": "adaptive", "ramp_steps": 3}
SKIPPED = 7
on_host = pytest.mark.gloo_only("decided on the host")
pytestmark = pytest.mark.filterwarnings("ignore:scape. this is one rank's part")


def simulated_link():
    """In this context the link is fast for a run's first 7 steps, and then slow."""
    measure = Engine.link_times

    def link_times(engine):
        times = measure(engine)
        times[0], times[1] = torch.where(engine.steps.max() < 7, 10, 4000), 400
        return times

    return mock.patch.object(Engine, "link_times", link_times)


def spoiled(model, step):
    return loss(model, step) * (torch.nan if (step, dist.get_rank()) == (SKIPPED, 0) else 1)


def densities_of(model, optimizer, steps):
    densities = []
    for step in steps:
        densities.append(optimizer.report()["next_density"])
        train(model, optimizer, [step], spoiled)
    return densities


@pytest.mark.parametrize("options", [{}, {"overlap_backward": True}], ids=str)
@on_ranks(2)
def test_the_reported_densities_repeat_a_run_with_a_skipped_step_and_a_restart(options):
    model, other, twin = mlp(), mlp(), mlp()
    first, resumed = ours(model, ADAPTIVE, **options), ours(other, {}, **options)
    with simulated_link():
        densities = densities_of(model, first, range(11))
        other.load_state_dict(model.state_dict())
        resumed.load_state_dict(copy.deepcopy(first.state_dict()))
        densities += densities_of(other, resumed, range(11, 19))
    resumed.deliver()
    assert (densities[0], densities[11], densities[-1]) == (0.125, 0.25, 0.046875)
    assert resumed.report()["skipped_steps"] == 1

    repeated = ours(twin, ADAPTIVE, **options, densities=densities)
    assert densities_of(twin, repeated, range(19)) == densities
    repeated.deliver()
    assert torch.equal(flat(twin), flat(other)) and equal_on_all_ranks(twin)


@on_host
@pytest.mark.parametrize(
    "count, options, has_follower",
    [(2, {"delay": 0}, False), (2, {}, True), (4, {"ranks_per_node": 2}, False)],
    ids=str,
)
@on_ranks()
def test_all_ranks_choose_from_the_same_times(count, options, has_follower):
    """Each rank's controller gets the same times, whatever the engines and nodes."""
    model, samples = mlp(), []
    model[0].bias.data = model[0].bias.data.bfloat16()
    model[0].forward = lambda x: torch.nn.functional.linear(x, model[0].weight) + model[0].bias
    followers = [ours(model[2], ADAPTIVE, **options)] * has_follower
    own = model[0] if has_follower else model
    optimizer = ours(own, ADAPTIVE, **options, also_steps=followers)
    link = optimizer._replica.link
    link._controller = mock.Mock(wraps=link._controller)
    for step in range(12):
        for _ in optimizer.micro_batches(dist.get_world_size()):
            loss(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()
        samples.append([each.report()["next_density"] for each in (optimizer, *followers)])
    optimizer.deliver()
    times = [call.args for call in link._controller.add.call_args_list]
    assert everyone((samples, times)) == [(samples, times)] * dist.get_world_size()
    assert min(times[-1]) > 0 and all(len({*each}) == 1 for each in samples)
    assert equal_on_all_ranks(model)


@on_ranks(3)
def test_a_newcomer_follows_the_link_with_the_others():
    member = Member(ADAPTIVE)
    with simulated_link():
        for replicas, steps in ([0, 1], 9), ([0, 1, 2], 8):
            if member.regroup(replicas):
                member.train(steps)
    member.optimizer.deliver()
    assert member.optimizer.report()["next_density"] == 0.046875
    assert equal_on_all_ranks(member.model)


@on_host
@on_ranks(1)
def test_the_recipe_its_obstacles_and_the_advice_to_use_it():
    shown = settings(ours(mlp(), {"recipe": "adaptive"}))
    assert (shown["least_density"], shown["density"], shown["delay"]) == (0.046875, 0.25, 1)
    for obstacle in {"density": 1}, {"lag": 2}, {"damping": 0, "ramp_steps": 0}:
        assert "least_density" not in settings(ours(mlp(), {"recipe": "adaptive", **obstacle}))
    for wrong, text in [
        ({"density": 0.01}, "least_density is 0.046875, expected 0 to density"),
        ({"densities": [0.1, 0.9]}, r"densities\[1\] is 0.9, expected 0.046875 to 0.25"),
        ({"densities": [0.1], "least_density": 0}, "densities needs least_density"),
        ({"densities": 0.1}, "densities is no list of numbers"),
        ({"least_density": "low"}, "least_density is 'low'"),
    ]:
        with pytest.raises((TypeError, ValueError), match=text):
            ours(mlp(), ADAPTIVE, **wrong)

    optimizer = ours(model := mlp(), {"recipe": "recommended"})
    with announcements() as lines:
        train(model, optimizer, 129)
        with mock.patch.object(optimizer._replica, "is_link_bound", lambda: True):
            optimizer._training.announce("then the link slows down")
            optimizer._training.advise_adaptive()
    optimizer.deliver()
    assert ['recipe="adaptive"' in line for line in lines] == [False, False, True]
