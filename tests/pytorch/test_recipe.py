# SPDX-License-Identifier: Apache-2.0
"""The argument `recipe`: its values, the parts that it leaves off, and its sparsity warm-up."""

import copy
import inspect
import logging
from contextlib import nullcontext
from unittest import mock

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from recipes import announcements, as_release_0_7, recommending, settings
from reference import CLOSE, DENSE, equal_on_all_ranks, flat, gap, loss, mlp, ours, theirs, train
from regrouping import Member, fails
from runs import WAYS, Run

RECIPE = {"recipe": "recommended"}
SHORT = {**RECIPE, "ramp_steps": 8, "max_grad_norm": 0.1}
RECOMMENDED = {
    **{"recipe": "recommended", "density": 0.1, "wire": "float4", "block_length": 1},
    **{"ramp_steps": 64, "ramp_power": 1, "damping": 8, "delay": 1},
    **{"overlap_backward": False, "transport": None},
}
DEFAULT = {**RECOMMENDED, "recipe": None, "delay": 0}
SLOW_LINKS = {"density": 0.055, "wire": "ternary", "block_length": 16, "damping": 16}
on_cpus = pytest.mark.gloo_only("the choice of settings does not depend on the device")


@on_cpus
@on_ranks(2)
def test_repr_shows_a_recipes_values_and_the_options_that_override_them():
    assert settings(ours(mlp(), RECIPE)) == RECOMMENDED
    slow = {"recipe": "slow_links"}
    assert settings(ours(mlp(), slow)) == {**RECOMMENDED, **SLOW_LINKS, **slow}
    given = {"density": 0.1, "wire": "float4", "block_length": 1, "ramp_steps": 0, "delay": 0}
    given.update(overlap_backward=True, damping=8, **slow)
    with announcements() as said:
        assert settings(ours(mlp(), given)) == {**RECOMMENDED, **given}
    assert not said
    assert settings(ours(mlp(), {})) == DEFAULT
    assert settings(scape.SparseAdamS(mlp().parameters())) == DEFAULT
    for options, changes in [
        ({"damping": 8}, {"ramp_steps": 0}),
        ({"ramp_steps": 64}, {"damping": 0}),
        ({"density": 1}, {"damping": 0, "ramp_steps": 0}),
        ({"delay": 1, "ramp_power": 0.5}, {}),
    ]:
        with announcements() as said:
            assert settings(ours(mlp(), options)) == {**DEFAULT, **options, **changes}
        assert not said
    with pytest.raises(ValueError, match="'fast', expected 'recommended', .*'adaptive' or None"):
        ours(mlp(), {"recipe": "fast"})
    with pytest.raises(ValueError, match="recipe is True"):
        ours(mlp(), {"recipe": True})
    with pytest.raises(ValueError, match="recipe|delay"):
        ours(mlp(), {} if dist.get_rank() else RECIPE)


def test_help_shows_the_defaults():
    shown = str(inspect.signature(scape.SparseAdamW))
    for default in "'float' = 0.1", "= 'float4'", "overlap_backward: 'bool' = False", "= <8, or 0":
        assert default in shown


@on_cpus
@on_ranks(2)
def test_it_begins_as_adamw_and_announces_the_end_of_its_warm_up():
    model, twin, dense = mlp(), mlp(), mlp()
    optimizer, explicit = ours(model, RECIPE), ours(twin, {**RECOMMENDED, "recipe": None})
    with announcements() as said:
        train(twin, explicit, 66)
        train(model, optimizer, 63)
    assert not said and optimizer.report()["step"] == 62
    with announcements() as said:
        train(model, optimizer, range(63, 66))
    assert said == [mock.ANY] * (dist.get_rank() == 0)
    assert all("warm-up has ended after 64 steps" in text for text in said)
    assert optimizer.report()["step"] == 64 and gap(model, twin) == 0

    model = mlp()
    train(model, ours(model, RECIPE, wire="float32", weight_decay=0), 1)
    train(dense, theirs(dense, weight_decay=0), 1)
    assert gap(model, dense) < CLOSE


@on_cpus
@on_ranks(1)
def test_the_loggers_level_decides_once_a_script_has_set_it():
    records, log = [], logging.getLogger("scape")
    log.addHandler(mock.Mock(level=0, handle=records.append))
    for level in logging.WARNING, logging.INFO:
        log.setLevel(level)
        with announcements() as said:
            ours(mlp(), RECIPE, lag=2)
        assert not said and len(records) == (level == logging.INFO)


@on_cpus
@on_ranks(2)
def test_an_impossible_part_is_left_off_and_announced_once():
    def second(model):
        optimizer = ours(model, RECIPE, model[0].parameters())
        optimizer.average_gradients(torch.optim.SGD(model[2].parameters(), 0))
        return optimizer

    def leading(model):
        other = ours(model[2], RECIPE, delay=0)
        return ours(model[0], RECIPE, also_steps=other)

    def making(**options):
        return lambda model: ours(model, RECIPE, **options)

    for make, off, why in [
        (making(lag=2), ["delay"], "lag is 2"),
        (making(lag=0), ["delay"], "lag is 0"),
        (making(rank_local="2.bias"), ["delay"], "rank-local"),
        (making(**DENSE), ["damping", "ramp_steps", "delay"], "the density is 1"),
        (second, ["delay"], "average_gradients"),
        (leading, ["delay"], "also_steps"),
    ]:
        with announcements() as said:
            optimizer = make(model := mlp())
            train(model, optimizer, 2)
            optimizer.load_state_dict(optimizer.state_dict())
            train(model, optimizer, 1)
        lacking = [name for name, value in settings(optimizer).items() if value == 0]
        assert {*lacking} == {*off, "overlap_backward"} and equal_on_all_ranks(model[0]), why
        assert len(said) == (dist.get_rank() == 0), said
        assert all(f"leaves {', '.join(off)} off" in text and why in text for text in said), said
    assert settings(ours(mlp(), RECIPE, damping=0, ramp_steps=2))["delay"] == 0
    with pytest.raises(ValueError, match="delay cannot train the rank-local"):
        ours(mlp(), RECIPE, delay=1, rank_local="2.bias")


@on_cpus
@on_ranks(2)
def test_a_resumed_run_keeps_its_settings_unless_the_script_changes_them(tmp_path):
    def new(**options):
        return Run(**{"ramp_steps": None, **options})

    earlier = {"density": 0.2, "wire": "float8", "ramp_steps": 6, "damping": 4}
    with recommending(**earlier):
        run = new(**RECIPE)
    run.train(0, 3)
    run.save(tmp_path)
    expected = run.train(3, 9)
    for way in WAYS:
        resumed = new(**RECIPE)
        with announcements() as said:
            resumed.load(tmp_path, way)
        assert settings(resumed.optimizer) == {**RECOMMENDED, **earlier}
        assert ["ramp_steps=6" in text for text in said] == [True] * (dist.get_rank() == 0)
        assert resumed.train(3, 9) == expected
    for options, changes in [
        ({**RECIPE, "density": 0.1}, {**earlier, "density": 0.1}),
        ({"recipe": "slow_links"}, {**SLOW_LINKS, "recipe": "slow_links"}),
    ]:
        (resumed := new(**options)).load(tmp_path, "dcp")
        assert settings(resumed.optimizer) == {**RECOMMENDED, **changes}
        resumed.train(3, 5)

    with as_release_0_7():
        (run := new(damping=8, delay=1)).train(0, 3)
        run.save(tmp_path)
    (resumed := new(**RECIPE)).load(tmp_path, "dcp")
    assert settings(resumed.optimizer) == {**RECOMMENDED, "ramp_steps": 0}
    assert resumed.train(3, 9) == run.train(3, 9)


@on_cpus
@on_ranks(2)
def test_without_options_a_resumed_run_keeps_its_damping_and_warm_up(tmp_path):
    def new(**options):
        return Run(**{"ramp_steps": None, **options})

    for options, saving, kept in [
        ({}, nullcontext(), {}),
        ({}, recommending(damping=4, ramp_steps=5), {"damping": 4, "ramp_steps": 5}),
        ({"damping": 8}, nullcontext(), {"ramp_steps": 0}),
        ({"damping": 8}, as_release_0_7(), {"ramp_steps": 0}),
        ({"ramp_steps": 5, "ramp_power": 0.5}, nullcontext(), {"damping": 0}),
    ]:
        with saving:
            (run := new(**options)).train(0, 3)
            run.save(tmp_path)
        expected = run.train(3, 7)
        for way in WAYS:
            (resumed := new()).load(tmp_path, way)
            assert settings(resumed.optimizer) == {**DEFAULT, **options, **kept}
            assert resumed.train(3, 7) == expected

    (run := new(density=1)).train(0, 3)
    run.save(tmp_path)
    with announcements() as said:
        (dense := new(density=1)).load(tmp_path, "dcp")
    assert not said and dense.train(3, 5) == run.train(3, 5)
    (sparse := new(density=0.1)).load(tmp_path, "dcp")
    assert settings(sparse.optimizer) == {**DEFAULT, "ramp_steps": 0}


@on_cpus
@on_ranks(2)
def test_a_resumed_run_keeps_every_setting_that_the_script_does_not_pass(tmp_path):
    given = {"density": 0.3, "wire": "ternary", "block_length": 8, "ramp_steps": 2, "delay": 1}
    for options in given, {**given, **RECIPE}, {"recipe": "slow_links"}, {"density": 1}:
        (run := Run(**{"ramp_steps": None, **options})).train(0, 3)
        run.save(tmp_path)
        expected = run.train(3, 6)
        for way in WAYS:
            (resumed := Run(ramp_steps=None)).load(tmp_path, way)
            assert settings(resumed.optimizer) == {**settings(run.optimizer), "recipe": None}
            assert resumed.train(3, 6) == expected


@on_cpus
@on_ranks(2)
def test_the_rate_follows_another_recipe_or_the_load_says_why_not():
    def continued(saved, **options):
        (optimizer := ours(mlp(), options)).load_state_dict(saved.state_dict())
        return optimizer

    train(model := mlp(), first := ours(model, RECIPE), 2)
    slow = continued(first, recipe="slow_links")
    assert slow.param_groups[0]["lr"] == 2 * first.param_groups[0]["lr"]
    # A run that has named no recipe remembers whose rate it has.
    assert continued(continued(slow), **RECIPE).param_groups[0]["lr"] == first.param_groups[0]["lr"]
    torch.optim.lr_scheduler.StepLR(first, 10)
    with pytest.raises(ValueError, match="'slow_links' needs 2 times the learning rate"):
        continued(first, recipe="slow_links")


def with_a_skipped_step(options, saved=None, first=0):
    """Returns the final weights, and the states before each step."""
    model, states = mlp(), {}
    parts = model, optimizer = model, ours(model, SHORT, **options)
    for part, state in zip(parts, saved or ()):
        part.load_state_dict(state)
    for step in range(first, 11):
        if saved is None:
            states[step] = copy.deepcopy([part.state_dict() for part in parts])
        before, is_bad = flat(model), step == 2
        (loss(model, step) * (torch.inf if is_bad and dist.get_rank() else 1)).backward()
        optimizer.step()
        optimizer.zero_grad()
        assert torch.equal(flat(model), before) == (is_bad or step == SHORT["ramp_steps"])
    optimizer.deliver()
    report = optimizer.report()
    assert (report["step"], report["skipped_steps"]) == (10, 1) and report["density"] < 0.15
    assert equal_on_all_ranks(model) and loss(model, 0) < loss(mlp(), 0)
    return flat(model), states


@pytest.mark.parametrize("options", [{}, {"overlap_backward": True, "buckets": 2}], ids=str)
@on_ranks(2)
def test_a_warm_up_with_a_skipped_step_resumes_bitwise_anywhere(options):
    weights, states = with_a_skipped_step(options)
    for step in machine.size(range(10), emulated=[3]):
        assert torch.equal(with_a_skipped_step(options, states[step], step)[0], weights), step


@pytest.mark.gloo_only("test_regroup.py has GPUs")
@on_ranks(4)
def test_the_members_change_inside_the_warm_up():
    """The newcomer's release recommends other settings. Then rank 1 dies, and rank 0 leaves."""
    rank = dist.get_rank()
    with recommending(ramp_steps=10) if rank < 2 else nullcontext():
        member = Member(RECIPE)
    if member.regroup([0, 1]):
        member.train(2)
    member.regroup([0, 1, 2, 3])
    assert settings(member.optimizer) == {**RECOMMENDED, "ramp_steps": 10}
    member.train(2)
    member.compare([0, 1, 2, 3])
    if rank == 1:
        member.die()
    else:
        assert fails(lambda: member.train(1))
    if member.regroup([0, 2, 3]):
        member.train(1)
    member.regroup([0, 2, 3], leave=rank == 0)
    if rank >= 2:
        assert member.step < 10 and member.optimizer.report()["skipped_steps"] == 0
        member.train(13 - member.step)
        report = member.optimizer.report()
        assert report["step"] == 11 and report["density"] < 0.15
        member.optimizer.deliver()
        assert loss(member.model, 0) < loss(mlp(), 0)
    member.compare([2, 3])


@on_cpus
@on_ranks(2)
def test_the_warm_up_frees_its_memory():
    def scratch(**options):
        model, sizes = mlp(), []
        optimizer = ours(model, SHORT, **options)
        for step in range(10):
            train(model, optimizer, [step])
            sizes.append(optimizer.memory()["scratch"])
        return sizes

    *warming_up, last, delayed, later = scratch()
    assert min(warming_up) > last == delayed == later == scratch(ramp_steps=0)[-1]


@pytest.mark.gpu_only
@pytest.mark.nvidia
@on_ranks(2)
def test_gpus_send_through_the_host_with_the_bits_of_nccl():
    weights = []
    for given, used in ({}, "host"), ({"transport": "nccl"}, "nccl"):
        model = mlp()
        optimizer = ours(model, SHORT, ramp_steps=3, **given)
        train(model, optimizer, 5)
        optimizer.deliver()
        assert settings(optimizer)["transport"] == used
        assert ("pinned" in optimizer.memory()) == (used == "host")
        weights.append(flat(model))
    assert torch.equal(*weights) and equal_on_all_ranks(model)
