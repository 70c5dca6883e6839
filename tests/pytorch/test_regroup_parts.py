# SPDX-License-Identifier: Apache-2.0
"""regroup() with `tied`, with `also_steps`, and right after a load."""

import itertools
from functools import partial

import lost_peers
import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import DENSE, flat, gap, loss, mlp, ours, theirs
from regrouping import Member, connect, dying_at, everyone, fails
from scape._comm import standalone, topology
from torch import nn

SPARSE = {"density": 0.2, "ramp_steps": 0, "max_grad_norm": 1.0}
BOTH = {**SPARSE, "delay": 1, "overlap_backward": True, "buckets": 2}


class Half:
    """One of a replica's two ranks. Both have the first layer, and each has its own last one: as a
    pipeline stage with a tied layer, or as an expert."""

    def __init__(self, kind, options, within):
        self.kind, self.within, self.step = kind, within, 0
        self.replica, self.place = divmod(dist.get_rank(), 2)
        shared, _, own = self.model = mlp()
        own.bias.data += self.place
        group = self.group = self.connect([self.replica])
        if kind == "tied":
            named = nn.ModuleDict({("embedding", "head")[self.place]: shared, "own": own})
            how = {"pipeline_group": within, "tied": {within: shared}}
            self.optimizer = ours(named, options, process_group=group, **how)
        else:
            parts = [(rank,) for rank in topology.ranks_of(group)]
            alone = topology.new_part(group, parts, own.bias.device)
            self.experts = ours(own, options, process_group=alone, split={within: own})
            how = {"process_group": group, "also_steps": self.experts}
            self.optimizer = ours(self.model, options, shared.parameters(), **how)

    def connect(self, replicas):
        places = [self.place] if self.kind == "tied" else [0, 1]
        return connect([2 * replica + i for replica in replicas for i in places])

    regroup, die = Member.regroup, Member.die

    def train(self, steps, data=None):
        for _ in range(steps):
            loss(self.model, self.step, data).backward()
            for p in self.model[0].parameters():  # which hangs unless both ranks get here
                dist.all_reduce(p.grad if self.kind == "tied" else p.data * 0, group=self.within)
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.step += 1

    def compare(self):
        self.optimizer.deliver()
        every = everyone([flat(self.model[i]).cpu().numpy().tobytes() for i in (0, 2)])
        shared, own = zip(*every)
        assert len({*shared}) == len({*own[::2]}) == len({*own[1::2]}) == 1 and own[0] != own[1]


@pytest.mark.filterwarnings("ignore:scape. all ranks have the same gradient")
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("tied", {}),
        pytest.param("experts", {}, marks=pytest.mark.slow),
        pytest.param("experts", {"ranks_per_node": 2}, marks=pytest.mark.slow),
    ],
)
@on_ranks(4)
def test_joins_and_exits_give_adamw(kind, options):
    """All replicas have the same data, so their number does not matter."""
    half = Half(kind, {**DENSE, **options}, dist.new_subgroups(2)[0])
    for replicas, leaving in ([0], None), ([1, 0], None), ([0, 1], 0), ([0, 1], None):
        result = half.regroup(replicas, leave=half.replica == leaving)
        if result is not None and half.replica != leaving:
            assert result.lost == []
            half.train(2, half.place)
    half.compare()
    twins = nn.ModuleList([mlp(), mlp()])
    twins[1][0] = twins[0][0]
    twins[1][2].bias.data += 1
    optimizer = theirs(twins)
    for step in range(8):
        sum(loss(twin, step, i) for i, twin in enumerate(twins)).backward()
        for p in twins[0][0].parameters() if kind == "experts" else ():
            p.grad /= 2
        optimizer.step()
        optimizer.zero_grad()
    assert gap(half.model, twins[half.place]) < 2e-5


def dies(kind, options, stride, in_regroup=False):
    within = dist.new_subgroups(2)[0]
    half = Half(kind, options, within)
    half.regroup([0, 1])
    for point in itertools.count(stride // 2, stride):
        half.train(1)
        half.compare()
        is_first = dist.get_rank() == 3
        with dying_at(point if is_first else None, half.die) as passed:
            has_failed = fails(
                partial(half.regroup, [0, 1]) if in_regroup else partial(half.train, 1)
            )
        if is_first:
            half.die()
        assert has_failed or fails(partial(half.train, 3))
        if half.replica == 1:
            half = Half(kind, options, within)
        else:
            Member.skip_turn()
        assert half.regroup([0, 1]).lost == ([1] if kind == "tied" else [2, 3])
        half.train(2)
        half.compare()
        if not any(everyone(is_first and point in passed)):
            break


@pytest.mark.gloo_only("many regroups")
@pytest.mark.parametrize("kind", ["tied", "experts"])
@pytest.mark.parametrize(
    "how",
    [
        pytest.param((SPARSE, 21), id="step"),
        pytest.param((BOTH, 9), id="delayed", marks=pytest.mark.slow),
        pytest.param((SPARSE, 47, True), id="regroup", marks=pytest.mark.slow),
    ],
)
def test_a_replica_dies_and_is_replaced(ranks, kind, how):
    ranks(4, dies, kind, *how)


@pytest.mark.slow
@pytest.mark.gpu_only
def test_a_replica_of_gpus_dies(ranks, capfd):
    """Each replica is a machine. Only one of its ranks sees the failure, and NVIDIA's NCCL does
    not tell the other."""
    ranks.environment = lambda rank: {"NCCL_HOSTID": f"host{rank // 2}"}
    with lost_peers.expected(capfd):
        ranks(4, dies, "tied", SPARSE, 10**6)


@pytest.mark.gloo_only("decided on the host")
@on_ranks(4)
def test_experts_on_groups_of_the_default_group():
    within, between = (
        dist.new_subgroups(2)[0],
        dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])[0],
    )
    shared, _, own = model = mlp()
    experts = ours(own, SPARSE, process_group=between, split={within: own})
    optimizer = ours(model, SPARSE, shared.parameters(), also_steps=experts)
    with pytest.raises(ValueError, match="in another one's also_steps; regroup that one"):
        experts.regroup(between)
    swapped = ours(
        other := mlp(), SPARSE, process_group=between, split={within: other}, also_steps=ours(mlp())
    )
    with pytest.raises(ValueError, match="has ranks that this one's lacks"):
        swapped.regroup(between)
    for step in range(3):
        leaves = step == 2 and dist.get_rank() < 2
        assert optimizer.regroup(None, leave=leaves) == (step, [])
        if not leaves:
            loss(model, step).backward()
            optimizer.step()
    assert len({*everyone(flat(shared).sum().item())[2:]}) == 1


@pytest.mark.gloo_only("decided on the host")
@pytest.mark.parametrize("options", [{**SPARSE, "delay": 1}, BOTH], ids=["delay", "both"])
@on_ranks(2)
def test_a_peer_dies_between_a_load_and_the_next_step(options):
    for steps_first in False, True:
        member = Member(options)
        member.group = connect([0, 1])
        member.optimizer = ours(member.model, options, process_group=member.group)
        member.train(3)
        member.optimizer.load_state_dict(member.optimizer.state_dict())
        dist.barrier()
        if member.replica == 1:
            standalone.close(member.group)
        assert not steps_first or fails(partial(member.train, 1))
        if (result := member.regroup([0])) is not None:
            assert result == (3, [1])
            member.train(2)
            member.optimizer.deliver()
            assert torch.isfinite(flat(member.model)).all()
