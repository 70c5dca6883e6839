# SPDX-License-Identifier: Apache-2.0
"""One rank's Infs and NaNs stay with it, and it is found. tests/torchft has the whole loop."""

import math

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import DENSE, SPARSE, equal_on_all_ranks, flat, loss, mlp, scape_warnings, step_on
from regrouping import Member, everyone, fails
from scape import _frameworks
from torch import nn

ALL = [0, 1, 2]
OVERLAP, DELAY = {"overlap_backward": True, "buckets": 2}, {"delay": 1, "delay_start": 0}
MODES = {"plain": {}, "delay": DELAY, "both": {**OVERLAP, **DELAY}}
SAMPLED = ["plain", "both", pytest.param("delay", marks=pytest.mark.slow)]


class Spare(nn.Sequential):
    """The loss does not depend on `spare`, so no gradient shows what happens to it."""

    def __init__(self):
        super().__init__(*mlp())
        self.spare = nn.Parameter(torch.ones(1024))
        self.frozen = nn.Parameter(torch.ones(4), requires_grad=False)
        self.register_buffer("seen", torch.zeros(4))
        self.register_buffer("mask", torch.full((2,), -math.inf))
        self.to(machine.device())

    def forward(self, x):
        self.seen += x.mean()
        return super().forward(x) + self.spare[:0].sum()


def started(options, watched=False):
    member = Member({**SPARSE, **options}, Spare)
    if watched:
        _frameworks.watch_health(member.optimizer, 1)
    member.regroup(range(dist.get_world_size()))
    member.train(2)
    member.optimizer.deliver()
    member.moments()  # waits for the workers
    return member


def state_of(member):
    return member.optimizer._replica.parameter_sets[0].engine.float_state()


@on_ranks(3)
def test_regroup_gives_a_damaged_rank_sound_weights_and_keeps_its_moments():
    member, rank = started({}), dist.get_rank()
    for victim, value, leaves, text in (
        (0, math.nan, False, "has an Inf or a NaN in 'spare'"),
        (0, 7.0, False, "has other weights than most"),
        (1, math.inf, True, "has an Inf or a NaN in 'spare'"),
    ):
        weights, moments = member.weights(), member.moments()
        for tensor in (*member.model.parameters(), member.model.seen) if rank == victim else ():
            tensor.data.view(-1)[::50] = value
        with pytest.warns(UserWarning, match=f"rank {victim} {text}"):
            result = _frameworks.regroup(
                member.optimizer, member.connect(ALL), leaves and rank == victim
            )
        assert result.lost == [] and result.leader != victim
        assert member.weights() == weights
        member.compare(result.members, moments)


@on_ranks(2)
def test_neither_a_leaver_nor_a_ruined_run_passes_on_a_nan():
    member, is_victim = started({}), dist.get_rank() == 0
    for values in state_of(member).values() if is_victim else ():
        values[::7] = math.nan
    with scape_warnings() as texts:
        assert member.regroup([0, 1], leave=is_victim).lost == []
    assert sum("not finite, and restart" in text for text in texts) == 4 * is_victim
    if not is_victim:
        assert all(values.isfinite().all() for values in state_of(member).values())
        member.model.spare.data[0] = math.nan
    expect = pytest.raises(ValueError, match="NaN in 'spare', and it has not")
    with expect if is_victim else pytest.warns(UserWarning, match="goes on without rank 0"):
        member.regroup([0, 1])
    assert flat(member.model).isfinite().all() == is_victim


@on_ranks(2)
def test_a_step_keeps_damaged_moments_and_residuals_from_the_weights():
    for options in {}, {**MODES["both"], "max_grad_norm": 1.0}:
        member = started(options)
        for name, values in state_of(member).items() if dist.get_rank() == 0 else ():
            if name != "master weights":
                values[::7], values[1::7] = math.nan, -math.inf
        member.train(3)
        member.optimizer.deliver()
        member.compare([0, 1])


def until_change(member, most, factor=1.0, scaler=None):
    """Returns the number of steps after which all want a change, or None."""
    scaler = scaler or scape.GradScaler(enabled=False)
    for count in range(1, most + 1):
        step_on(loss(member.model, count) * factor, member.optimizer, scaler)
        if _frameworks.change_agreed(member.optimizer):
            return count
    member.optimizer.deliver()
    return None


@pytest.mark.parametrize("mode", SAMPLED)
@on_ranks(2)
def test_a_watched_step_sends_no_damaged_weight(mode):
    member, is_victim = started(MODES[mode], watched=True), dist.get_rank() == 0
    weights = flat(member.model)
    for turn, tensor in enumerate(["spare", "master weights", "spare", "spare"]):
        assert not _frameworks.training_of(member.optimizer).health.dropped
        if turn == 1:
            assert until_change(member, 1) is None
            weights, _ = flat(member.model), member.moments()
        if is_victim:
            state_of(member).get(tensor, member.model.spare.data).fill_(math.nan)
        if turn < 2:
            assert until_change(member, 2)
        elif machine.device().type == "cuda":  # where a failure takes long
            return
        else:  # in the first step of new engines
            assert fails(lambda: member.train(3))
        with scape_warnings():
            member.regroup([0, 1])
        assert torch.equal(flat(member.model), weights)
    assert ("3 times" in _frameworks.training_of(member.optimizer).health.dropped) == is_victim


@pytest.mark.gloo_only("decided on the host")
@on_ranks(3)
def test_diverged_weights_are_mended_and_a_nan_of_all_is_left():
    member = started({}, watched=True)
    member.model.spare.data[3] += dist.get_rank() == 0
    assert until_change(member, 1)
    member.regroup(ALL)
    assert equal_on_all_ranks(member.model) and member.model.spare[3] < 1.5
    assert until_change(member, 1) is None
    member.model.spare.data[0] = math.nan
    assert until_change(member, 1)
    member.regroup(ALL)
    assert until_change(member, 3) is None
    assert member.optimizer.report()["skipped_steps"] == 1


@on_ranks(2)
def test_the_broadcast_of_buffers_leaves_a_nan_out():
    member = started(DENSE)
    if dist.get_rank() == 0:
        member.model.seen[1] = math.nan
    with pytest.warns(UserWarning, match="rank 0 has an Inf or a NaN in the buffers 'seen',"):
        member.train(2)
    _frameworks.repeat_from(
        member.optimizer, _frameworks.calls(member.optimizer) - 1, (False, False)
    )
    member.train(1)
    assert equal_on_all_ranks(member.model.seen[2:])
    assert everyone(bool(member.model.seen.isfinite().all())) == [False, True]


@pytest.mark.parametrize("mode", SAMPLED)
@on_ranks(2)
def test_only_the_rank_whose_gradient_stays_nonfinite_is_blamed(mode):
    member, is_victim = started(MODES[mode], watched=True), dist.get_rank() == 0
    health, factor = (
        _frameworks.training_of(member.optimizer).health,
        math.nan if is_victim else 1.0,
    )
    assert until_change(member, 4, factor) is None and until_change(member, 2) is None
    assert until_change(member, 10, factor)
    assert bool(health.dropped) == is_victim and not health.hopeless
    result = _frameworks.regroup(member.optimizer, member.connect([0, 1]), is_victim)
    assert [*result.notes] == [0] and result.lost == []
    if not is_victim:
        assert until_change(member, 28, math.nan) >= 24 and "all replicas" in health.hopeless
        member.optimizer.deliver()


@pytest.mark.gloo_only("many steps")
@pytest.mark.parametrize("mode", ["plain", pytest.param("both", marks=pytest.mark.slow)])
@on_ranks(2)
def test_a_loss_scale_that_is_too_large_blames_nobody(mode):
    """One rank needs a scale that is 2^9 times smaller, and then one has no data."""
    member, is_victim = started(MODES[mode], watched=True), dist.get_rank() == 0
    spread = 2 if "delay" in MODES[mode] else 1
    hook = member.model[0].bias.register_hook(lambda gradient: gradient.half().float())
    for factors in (1, 512), (0, 512):
        scaler = scape.GradScaler(machine.device().type, 2.0**28)
        assert until_change(member, 20 * spread, factors[is_victim], scaler) is None
        assert 2**10 <= scaler.get_scale() < 2**16
    hook.remove()
    member.model[0].bias.register_hook(lambda gradient: gradient / (not is_victim))
    scale = scaler.get_scale()
    assert until_change(member, 14 * spread, 1, scaler)
    assert (
        _frameworks.regroup(member.optimizer, member.connect([0, 1]), is_victim).loss_scale == scale
    )
