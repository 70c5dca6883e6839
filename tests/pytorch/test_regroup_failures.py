# SPDX-License-Identifier: Apache-2.0
"""A replica dies at each point of a step or of regroup() in turn, and the others go on."""

from __future__ import annotations

import itertools
import os
import signal
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import lost_peers
import pytest
import reference
import scape
import torch
import torch.distributed as dist
from case_rules import EMULATOR_REPORT
from forking import on_ranks
from regrouping import TIMEOUT, Member, dying_at, everyone, fails
from scape._comm import standalone
from scape._comm.communicator import Communicator
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

SPARSE = {"density": 0.2, "ramp_steps": 0, "max_grad_norm": 1.0}
MODES = {
    "flat": SPARSE,
    "overlap": {**SPARSE, "overlap_backward": True, "buckets": 2},
    "delay": {**SPARSE, "delay": 1},
    "both": {**SPARSE, "delay": 1, "overlap_backward": True, "buckets": 2},
    "damped": {**SPARSE, "delay": 1, "damping": 4},
}
ALL = [0, 1, 2]
# Modes, each with the distance between the points that are tried.
SAMPLED = [("flat", 13), *(pytest.param(m, 3, marks=pytest.mark.slow) for m in ("flat", "both"))]


class TwoTypes(nn.Sequential):
    """Two parameter sets, one of 16 bits, whose engines can fail a step apart."""

    def __init__(self) -> None:
        first, tanh, last = reference.mlp()
        super().__init__(first, tanh, last.bfloat16())

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self[2](self[1](self[0](x)).bfloat16())


def come_back(member: Member, victim: int) -> None:
    if member.replica == victim:
        member.start_anew()
    else:
        member.skip_turn()
    assert member.regroup(ALL).lost == []


def dies_in_a_step(member: Member, victim: int, point: int, width: int = 1) -> bool:
    """Returns whether the step has had this point. The victim is a newcomer afterwards."""
    survivors, is_victim = [r for r in ALL if r != victim], member.replica == victim
    member.train(1)
    member.moments()  # waits for the workers
    began, is_first = member.step, is_victim and dist.get_rank() % width == 0
    with dying_at(point if is_first else None, member.die) as passed:
        has_failed = fails(partial(member.train, 1))
        if is_first:
            fails(member.moments)  # waits for the points that the workers pass
    if is_first:
        member.die()
    assert has_failed or fails(partial(member.train, 3))
    reached, before = member.step, None if is_victim else member.moments()
    assert fails(member.optimizer.step)

    if (result := member.regroup(survivors)) is not None:
        nodes = width if member.optimizer._replica.ranks_per_node > 1 else 1
        assert result.lost == [*range(victim * nodes, (victim + 1) * nodes)]
        assert max(began, reached - 2) <= result.step <= reached + 1
        assert reference.are_freed(member.model.parameters())
    member.compare(survivors, before)
    come_back(member, victim)
    member.compare(ALL, before)
    return any(everyone(is_first and point in passed))


def every_point(options: dict[str, Any], victims: list[int], stride: int, **how: Any) -> int:
    member, count = Member(options, **how), 0
    member.regroup(ALL)
    first = reference.loss(member.model, 0).item()
    for victim in victims:
        for point in itertools.count(0, stride):
            count += 1
            if not dies_in_a_step(member, victim, point, how.get("width", 1)):
                break
    member.train(5)
    member.optimizer.deliver()
    member.compare(ALL)
    assert reference.loss(member.model, 0).item() < first
    return count


@pytest.mark.gloo_only("exhaustive")
@pytest.mark.parametrize(
    ("mode", "victim", "stride"),
    [
        *(("flat", 0, 1), ("overlap", 1, 5), ("delay", 2, 5), ("damped", 1, 3)),
        *(pytest.param(mode, 0, 1, marks=pytest.mark.slow) for mode in [*MODES][1:]),
        pytest.param("both", 2, 1, marks=pytest.mark.slow),
    ],
)
def test_a_rank_dies_at_each_point_of_a_step(ranks, mode, victim, stride):
    points = ranks(3, every_point, MODES[mode], [victim], stride)[0]
    print(f"points: {points}")
    assert points * stride > 8


@pytest.mark.gloo_only("decided on the host")
@on_ranks(3)
def test_a_rank_dies_in_the_first_step():
    member = Member(SPARSE)
    member.regroup(ALL)
    if member.replica == 0:
        member.die()
    before = member.weights()
    assert fails(partial(member.train, 1))
    assert member.regroup([1, 2]) in (None, (0, [0]))
    assert member.weights() == before
    if member.replica > 0:
        member.train(2)
    member.compare([1, 2])


@pytest.mark.gloo_only("decided on the host")
@on_ranks(3)
def test_a_newcomer_owns_only_what_was_lost():
    """Rank 0 then has no selected coordinate, and so no message for itself in the buckets' joint
    all-to-all."""
    member = Member(MODES["both"])
    member.regroup(ALL)
    member.train(1)
    member.optimizer.deliver()
    dist.barrier()
    member.regroup([1, 2])
    come_back(member, 0)
    member.train(1)
    member.optimizer.deliver()
    assert 0 < member.optimizer.report()["gradient_norm"] < 1
    member.compare(ALL)


@pytest.mark.gloo_only("exhaustive")
@pytest.mark.parametrize("stride", [4, pytest.param(1, marks=pytest.mark.slow)])
@on_ranks(3)
def test_frozen_parameters_keep_their_bits(stride):
    """One is frozen, and one has got other strides, so that each step works on a copy of it."""
    member = Member(SPARSE)
    member.regroup(ALL)
    member.train(2)
    frozen, copied = member.model[0].weight.requires_grad_(False), member.model[2].weight
    bits = frozen.clone()
    for point in itertools.count(0, stride):
        copied.data = copied.data.T.contiguous().T
        with dying_at(point if member.replica == 0 else None, member.die) as passed:
            has_failed = fails(partial(member.train, 1))
        if member.replica == 0:
            member.die()
        assert has_failed or fails(partial(member.train, 1))
        member.regroup(ALL)  # after a broken connection, nobody is lost
        member.compare(ALL)
        assert torch.equal(frozen, bits)
        if not everyone(point in passed)[0]:
            break


def one_point(options: dict[str, Any]) -> None:
    member = Member(options)
    member.regroup(ALL)
    assert dies_in_a_step(member, 0, 5)
    member.train(2)
    member.optimizer.deliver()
    member.compare(ALL)


@pytest.mark.gpu_only
@pytest.mark.parametrize("mode", [pytest.param("flat", marks=pytest.mark.core), "both", "damped"])
def test_a_rank_dies_on_nccl(ranks, capfd, mode):
    # Over shared memory the survivors would wait for their timeout.
    ranks.environment = lambda rank: {"NCCL_HOSTID": f"host{rank}"}
    ranks(3, one_point, MODES[mode])
    reports = EMULATOR_REPORT.findall(capfd.readouterr().err)
    assert [report for report in reports if "has called ncclCommAbort" not in report] == []


def fails_in_a_wait(options: dict[str, Any]) -> None:
    member, exchange, is_due = Member(options), Communicator.exchange, False

    def doomed(*args: Any) -> Any:
        wait = exchange(*args)
        return (lambda blocks: member.die() or wait(blocks)) if is_due else wait

    with mock.patch.object(Communicator, "exchange", doomed):
        member.regroup([0, 1])
    is_due = True
    assert fails(partial(member.train, 3))


@pytest.mark.gpu_only
@pytest.mark.core
def test_no_kernel_reads_a_message_whose_wait_has_failed(ranks, capfd):
    """The emulator's race check would report it."""
    ranks.environment = lambda rank: {"NCCL_HOSTID": f"host{rank}"}
    with lost_peers.expected(capfd):
        ranks(2, fails_in_a_wait, MODES["delay"])


@pytest.mark.gloo_only("exhaustive")
@pytest.mark.parametrize(("mode", "stride"), SAMPLED)
def test_with_two_parameter_sets_and_bfloat16(ranks, mode, stride):
    ranks(3, partial(every_point, model=TwoTypes), MODES[mode], [1], stride)


@pytest.mark.gloo_only("exhaustive")
@pytest.mark.parametrize(("mode", "stride"), SAMPLED)
def test_a_node_dies(ranks, mode, stride):
    ranks(6, partial(every_point, width=2), MODES[mode], [0], stride)


@pytest.mark.gloo_only("exhaustive")
@pytest.mark.parametrize(("mode", "stride"), SAMPLED)
@on_ranks(6)
def test_a_rank_of_a_replica_with_fsdp2_dies(mode, stride):
    """Only one of the replica's two groups fails. No rank may be left in FSDP2's collectives."""
    mesh = init_device_mesh("cpu", (3, 2), mesh_dim_names=("between", "within"))["within"]
    every_point(MODES[mode], [1], stride, width=2, shard=partial(fully_shard, mesh=mesh))


@pytest.mark.gloo_only("exhaustive")
@pytest.mark.slow
@on_ranks(6)
def test_a_pipeline_stage_dies():
    options = {**SPARSE, "pipeline_group": dist.new_subgroups(2)[0]}
    every_point(options, [2], 5, width=2, shard=lambda model: None)


@pytest.mark.gloo_only("exhaustive")
@pytest.mark.parametrize("stride", [17, pytest.param(3, marks=pytest.mark.slow)])
@on_ranks(6)
def test_copies_within_a_replica_stay_equal(stride):
    """The ranks of a replica have the same model and the same data, as for a norm's weights."""
    within = dist.new_subgroups(2)[0]
    member = Member({**SPARSE, "split": {within: []}}, width=2, shard=lambda model: None)
    reference.batch = partial(lambda batch, step, _: batch(step, member.replica), reference.batch)
    member.regroup(ALL)
    for point in itertools.count(0, stride):
        member.train(1)
        with dying_at(point if dist.get_rank() == 0 else None, member.die) as passed:
            has_failed = fails(partial(member.train, 1))
        if dist.get_rank() == 0:
            member.die()
        assert has_failed or fails(partial(member.train, 1))
        member.regroup([1, 2])
        come_back(member, 0)
        member.train(2)
        assert len({*everyone(member.weights())}) == 1
        if not everyone(point in passed)[0]:
            break


def dies_in_regroup(options: dict[str, Any], victim: int, stride: int) -> int:
    """Rank 3 is a newcomer, and rank 2 leaves unless it is the victim."""
    member, rank, staying = Member(options), dist.get_rank(), [0, 1, 3]
    for point in itertools.count(0, stride):
        member.regroup(ALL)
        if rank in ALL:
            member.train(2)
            member.optimizer.deliver()
        step, before = everyone(member.step)[1], member.moments() if rank in ALL else None
        # Only the timeout tells of a rank that dies before it has connected to a subgroup.
        group, leaves = member.connect([*ALL, 3], timedelta(seconds=10)), rank == 2
        close = partial(standalone.close, group)
        with dying_at(point if rank == victim else None, close) as passed:
            has_failed = fails(partial(member.optimizer.regroup, group, leave=leaves))
        close()
        outcomes = everyone((has_failed, point in passed))

        # The next group has whoever is left, which includes a leaver whose call has failed.
        left = [r for r in range(4) if r != victim and (r != 2 or outcomes[2][0])]
        member.regroup(left, leave=leaves)
        left = [r for r in left if r in staying]
        assert rank not in left or member.step == step
        shards = everyone(before)
        has_moved = not all(failed for r, (failed, _) in enumerate(outcomes) if r != victim)
        member.compare(left, None if has_moved or rank == victim else shards[rank])
        if rank in left:
            member.train(1)
            member.optimizer.deliver()
        member.compare(left)
        if rank in (victim, 3) and (rank != 3 or len(left) > 1):
            member.start_anew()
        else:
            member.skip_turn()
        if not outcomes[victim][1]:
            return point


@pytest.mark.gloo_only("exhaustive")
@pytest.mark.parametrize(
    ("mode", "victim", "stride"),
    [
        ("flat", 0, 19),
        *(pytest.param("flat", victim, 3, marks=pytest.mark.slow) for victim in (2, 3)),
        pytest.param("flat", 0, 1, marks=pytest.mark.slow),
        pytest.param("both", 1, 5, marks=pytest.mark.slow),
    ],
)
def test_a_rank_dies_at_each_point_of_regroup(ranks, mode, victim, stride):
    points = ranks(4, dies_in_regroup, MODES[mode], victim, stride)[0]
    print(f"points: {points}")
    assert points > 10


def killed(folder: Path) -> tuple[int, list[int], bytes]:
    """On torch's own groups, with nothing of scape's but the public interface."""
    model, rank = reference.mlp(), dist.get_rank()
    optimizer, step = reference.ours(model, MODES["overlap"]), 0
    kill = partial(os.kill, os.getpid(), signal.SIGKILL)
    with dying_at(40 if rank == 0 else None, kill), pytest.raises(scape.PeerError):
        for step in range(100):
            reference.train(model, optimizer, [step])
    dist.destroy_process_group()
    dist.init_process_group("gloo", f"file://{folder / 'second'}", TIMEOUT, 2, rank - 1)
    resumed, lost = optimizer.regroup(None)
    assert resumed > 0 and abs(step - resumed) <= 1
    reference.train(model, optimizer, range(resumed, resumed + 3))
    return resumed, lost, reference.flat(model).numpy().tobytes()


@pytest.mark.gloo_only("on NCCL the default group has no checked waits")
def test_rank_0_is_killed(ranks, tmp_path):
    dead, first, second = ranks(3, killed, tmp_path, may_fail=True)
    assert dead == "ended with exit code -9"
    assert first == second and first[1] == [0]
