# SPDX-License-Identifier: Apache-2.0
"""regroup() without a failure: exits, newcomers, refusals, and what it leaves behind."""

from __future__ import annotations

import gc
import os
import time
import warnings
import weakref
from functools import partial
from typing import Any

import machine
import pytest
import reference
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from manual_blocks import manual_blocks
from reference import DENSE, SPARSE, flat, loss, mlp, ours
from regrouping import TIMEOUT, Member, connect, everyone, fails
from scape import _frameworks
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

OVERLAP = {"overlap_backward": True, "buckets": 2}
PHASES = [[0, 1, 2], [0, 2], [1, 2, 0], [1]]  # the replicas, in their order
BATCH = 6  # micro-batches of a step, over all ranks


def global_loss(model: nn.Module, step: int, rank: int, size: int) -> torch.Tensor:
    own = range(rank, BATCH, size)
    return sum(loss(model, step, i) for i in own) / len(own)


def against_adamw(options: dict[str, Any], kind: str) -> float:
    width, shard = 1 if kind == "flat" else 2, None
    if kind == "fsdp2":
        names = "between", "within"
        mesh = init_device_mesh(machine.device().type, (3, 2), mesh_dim_names=names)["within"]
        shard = partial(fully_shard, mesh=mesh)
    member = Member({**DENSE, "max_grad_norm": 0.1, **options}, width=width, shard=shard)
    twin, optimizer, members, step = mlp(), member.optimizer, [], 0
    dense = reference.theirs(twin)
    for replicas in PHASES:
        leaving = [replica for replica in members if replica not in replicas]
        result = member.regroup([*leaving, *replicas], leave=member.replica in leaving)
        assert result is None or result == (step, [])
        members = replicas
        for step in range(step + 1, step + 4):  # noqa: B020
            global_loss(twin, step, 0, 1).backward()
            nn.utils.clip_grad_norm_(twin.parameters(), 0.1)
            dense.step()
            dense.zero_grad()
            if member.replica in members:
                global_loss(
                    member.model, step, members.index(member.replica), len(members)
                ).backward()
                optimizer.step()
                optimizer.zero_grad()
        if member.replica in leaving:
            with pytest.raises(RuntimeError, match="this rank has left"):
                optimizer.step()
    return float((flat(member.model) - flat(twin)).abs().max()) if member.replica == 1 else 0


@pytest.mark.parametrize(
    ("options", "kind"),
    [
        ({}, "flat"),
        pytest.param(OVERLAP, "flat", marks=pytest.mark.slow),
        pytest.param({}, "nodes", marks=pytest.mark.slow),
        pytest.param({}, "fsdp2", marks=pytest.mark.slow),
    ],
)
def test_with_exits_and_newcomers_it_is_adamw_at_density_1(ranks, options, kind):
    differences = ranks(3 if kind == "flat" else 6, against_adamw, options, kind)
    print(f"largest difference: {max(differences):.1e}")
    assert 0 < max(differences) < 1e-6


@pytest.mark.parametrize(
    ("options", "dtype"),
    [({}, torch.float32), ({"delay": 1, **OVERLAP}, torch.bfloat16), ({"lag": 0}, torch.float16)],
)
@on_ranks(2)
def test_with_the_same_ranks_it_changes_no_bit(options, dtype):
    results = []
    for regroups in (False, True):
        model = mlp().to(dtype)
        optimizer = ours(model, SPARSE, max_grad_norm=1.0, **options)
        for first in (0, 3, 6):
            reference.train(model, optimizer, range(first, first + 3))
            if regroups:
                assert optimizer.regroup(None) == (first + 3, [])
            else:
                optimizer.deliver()
        results.append(flat(model))
    assert torch.equal(*results)


def with_extras() -> nn.Module:
    model = nn.Sequential(*mlp(), nn.BatchNorm1d(32), nn.Linear(32, 32).requires_grad_(False))
    return model.to(machine.device())


@on_ranks(3)
def test_a_newcomer_gets_options_counts_buffers_and_frozen_weights():
    member = Member(SPARSE, with_extras)
    optimizer, groups, group = (
        member.optimizer,
        member.optimizer.param_groups,
        member.optimizer.param_groups[0],
    )
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    if member.regroup([1, 2]) is not None:
        group["density"], optimizer.max_grad_norm = 0.3, 2.0
        member.train(3)
        scheduler.step()
        member.model[0].bias.requires_grad_(False)
        member.train(2)
        member.model[0].bias.requires_grad_(True)
    result = _frameworks.regroup(optimizer, member.connect([0, 1, 2]))
    assert result[:4] == (5, [], 1, [0, 1, 2]) and result.received_bytes > 0
    assert (result.rank, result.size) == (dist.get_rank(), 3)
    assert optimizer.param_groups is groups and groups[0] is group
    assert (group["lr"], group["density"], optimizer.max_grad_norm) == (5e-3, 0.3, 2.0)
    assert sorted(optimizer._replica.parameter_sets[0].engine.steps.tolist()) == [3, 5, 5, 5, 5, 5]
    member.step = 5
    member.compare([0, 1, 2])
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "scape: .*differ")  # of the audit
        member.train(2)
    scheduler.step()
    assert group["lr"] == 2.5e-3 and optimizer.report()["step"] == 6


@pytest.mark.gloo_only("decided on the host")
@on_ranks(3)
def test_a_loaded_state_can_join():
    """A replica that has loaded a checkpoint leads new ones, and follows those that have run on."""
    member, rank = Member(SPARSE), dist.get_rank()
    if rank == 2:
        member.train(3)
        saved = member.optimizer.state_dict()
        member.optimizer.load_state_dict(saved)
    result = member.regroup([0, 1, 2])
    assert result == (3, [])
    member.train(2)
    if rank == 2:
        member.start_anew()
        member.optimizer.load_state_dict(saved)
    else:
        member.skip_turn()
    assert member.regroup([2, 0, 1]) == (5, [2])
    member.compare([0, 1, 2])


@pytest.mark.gloo_only("decided on the host")
@on_ranks(2)
def test_moments_of_adamw_move_before_the_first_step():
    model, twin = mlp(), mlp()
    first, dense = reference.theirs(model), reference.theirs(twin)
    reference.train(model, first, 3)
    reference.train(twin, dense, 6)
    optimizer = scape.SparseAdamW.from_optimizer(first, model=model, **DENSE)
    assert optimizer.regroup(connect([1, 0])).lost == []
    reference.train(model, optimizer, range(3, 6))
    assert (flat(model) - flat(twin)).abs().max() < reference.CLOSE


@pytest.mark.gloo_only("decided on the host")
@on_ranks(3)
def test_a_newcomer_that_differs_is_refused_and_the_others_go_on():
    member, rank = Member(SPARSE), dist.get_rank()
    if member.regroup([1, 2]) is not None:
        member.train(2)

    def wider(group: Any) -> Any:
        return ours(
            nn.Sequential(nn.Linear(32, 65), nn.Tanh(), nn.Linear(65, 32)),
            SPARSE,
            process_group=group,
        )

    def trained(group: Any) -> Any:
        optimizer = ours(model := mlp(), SPARSE, process_group=group)
        reference.train(model, optimizer, 9)
        return optimizer

    def loaded(group: Any) -> Any:
        (optimizer := trained(group)).load_state_dict(optimizer.state_dict())
        return optimizer

    def joint(group: Any) -> Any:
        return ours(mlp(), SPARSE, process_group=group, also_steps=wider(group))

    def with_second(group: Any) -> Any:
        optimizer = ours(mlp(), SPARSE, process_group=group)
        optimizer.average_gradients(torch.optim.SGD(mlp().parameters(), 0.1))
        return optimizer

    for make, text in (
        (loaded, "has loaded step 9, and the run is only at step 2"),
        (wider, r"'0.weight' is number 0, with shape \(65, 32\) .* \(64, 32\) .* on rank 1"),
        (lambda g: ours(mlp().bfloat16(), SPARSE, process_group=g), "in bfloat16, which differs"),
        (lambda g: ours(mlp(), SPARSE, process_group=g, wire="float8"), "wire is float8"),
        (
            lambda g: ours(mlp(), SPARSE, process_group=g, delay=1),
            "delay is 1, which differs from the default",
        ),
        (trained, "has taken its 9 steps in another run than rank 1"),
        (joint, "also_steps"),
        (with_second, "average_gradients"),
    ):
        alone = connect([0])
        if rank == 0:
            optimizer = make(alone)
            weights = flat(optimizer.param_groups[0]["params"])
            with pytest.raises(ValueError, match=f"refuses rank 0: .*{text}"):
                optimizer.regroup(connect([0, 1, 2]))
            assert torch.equal(flat(optimizer.param_groups[0]["params"]), weights)
            assert not _frameworks.failed(optimizer)
        else:
            step = member.step
            with pytest.warns(UserWarning, match=f"goes on without rank 0: .*{text}"):
                assert member.regroup([0, 1, 2]) == (step, [])
            member.train(1)
    member.compare([1, 2])

    if (group := connect([1, 2])) is not None:
        with pytest.raises(ValueError, match="no rank would stay"):
            member.optimizer.regroup(group, leave=True)
        with pytest.raises(TypeError, match="process_group is -100"):
            member.optimizer.regroup(dist.GroupMember.NON_GROUP_MEMBER)
        with pytest.raises(TypeError, match="leave is 'yes'"):
            member.optimizer.regroup(group, leave="yes")
        with pytest.raises(ValueError, match="does not work together with regroup"):
            member.optimizer.average_gradients(torch.optim.SGD(mlp().parameters(), 0.1))
        member.train(1)
    group = connect([0, 1, 2])
    if rank == 0:
        with pytest.raises(ValueError, match="the name of the run is b, which differs from a"):
            _frameworks.regroup(member.optimizer, group, run="b")
    else:
        with pytest.warns(UserWarning, match="the name of the run"):
            assert _frameworks.regroup(member.optimizer, group, run="a").members == [1, 2]


@pytest.mark.gloo_only("decided on the host")
@on_ranks(4)
def test_refusals_of_replicas_with_several_ranks():
    member, rank = Member(SPARSE, width=2), dist.get_rank()
    member.regroup([0, 1])
    member.train(2)
    if (group := connect([0, 2, 3])) is not None and rank == 0:
        with pytest.raises(ValueError, match="nodes come and go whole"):
            member.optimizer.regroup(group)
    elif group is not None:
        with pytest.warns(UserWarning, match="nodes come and go whole"):
            assert member.optimizer.regroup(group) == (2, [0, 1])
        member.train(1)

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("between", "within"))
    between, within = mesh.get_all_groups()
    fully_shard(model := mlp(), mesh=mesh)
    with pytest.raises(ValueError, match=r"mesh of parameter '0\.weight' spans the replicas"):
        ours(model, SPARSE, process_group=between).regroup(between)

    fully_shard(model := mlp(), mesh=mesh["within"])
    optimizer = ours(model, SPARSE, process_group=between)
    with pytest.raises(ValueError, match="leave differs between the ranks of its replica"):
        optimizer.regroup(between, leave=rank % 2 == 0)
    _frameworks.interrupt(optimizer)
    with pytest.raises(RuntimeError, match="needs one call of regroup before its first step"):
        optimizer.regroup(between)


@pytest.mark.gloo_only("4 ranks for one byte")
@pytest.mark.parametrize(("options", "step"), [({}, 2), ({"delay": 1, "delay_start": 0}, 3)])
@on_ranks(4)
def test_all_hear_of_one_wish_for_a_change_after_the_same_step(options, step):
    within = dist.new_subgroups(2)[0]
    options = {**SPARSE, "split": {within: "*"}, **options}
    member, answers = Member(options, width=2, shard=lambda model: None), []
    member.regroup([0, 1])
    member.optimizer._replica.wants_change = lambda: dist.get_rank() == 3 and member.step == 2
    for _ in range(5):
        member.train(1)
        answers.append(_frameworks.change_agreed(member.optimizer))
    member.optimizer.deliver()
    assert answers == [i == step for i in range(5)]


def resources() -> tuple[int, ...]:
    """Threads, files and Python objects, once ending threads have had time to."""
    dist.barrier()
    time.sleep(0.3)
    gc.collect()
    return (
        len(os.listdir("/proc/self/task")),
        len(os.listdir("/proc/self/fd")),
        len(gc.get_objects()),
    )


@pytest.mark.parametrize("swallows", [False, True])
def test_a_handled_error_keeps_no_frame_alive(swallows):
    @_frameworks.handler
    def handled():
        try:
            yield
        except RuntimeError as error:
            if not swallows:
                raise scape.PeerError from error

    seen = []

    def step():
        state = torch.zeros(1)
        seen.append(weakref.ref(state))
        with handled():
            raise RuntimeError

    gc.disable()
    try:
        assert fails(step) != swallows
        assert seen[0]() is None
    finally:
        gc.enable()


@pytest.mark.gloo_only("counts the host's resources")
@pytest.mark.parametrize(
    ("options", "rounds"),
    [
        ({"delay": 1, **OVERLAP}, 7),
        pytest.param({"delay": 1, **OVERLAP}, 55, marks=pytest.mark.slow),
    ],
)
@on_ranks(2)
def test_regroupings_leave_nothing_behind(options, rounds):
    member = Member({**SPARSE, "delay_start": 0, **options})
    gc.disable()  # a state is too large to wait for it
    for i in range(rounds):
        engine = weakref.ref(member.optimizer._replica.parameter_sets[0].comm.memory)
        member.regroup([0, 1])
        assert engine() is None
        member.train(2)
        if i % 3 == 1:
            if dist.get_rank() == 1:  # so that rank 0 has gloo's own error
                member.die()
            assert fails(partial(member.train, 3))
        elif i % 3 == 2 and member.regroup([0, 1], leave=dist.get_rank() == 0):
            member.train(dist.get_rank())
        if i == 3:
            member.optimizer.deliver()
            threads, files, objects = resources()
    member.optimizer.deliver()

    # A wait that a death has cut off in mid-message holds gloo's files until the group's timeout.
    deadline = time.monotonic() + TIMEOUT.total_seconds() + 10
    while True:
        now = resources()  # Four threads may be idle.
        is_clean = now[0] <= threads + 4 and now[1] <= files and now[2] < objects + 200
        assert is_clean or time.monotonic() < deadline, ((threads, files, objects), now)
        if all(everyone(is_clean)):
            return


def from_the_manual(folder: str) -> tuple[int, bytes] | None:
    (block,) = manual_blocks("pytorch/regroup.md", "python")
    model, rank = mlp(), dist.get_rank()
    opt = ours(model, SPARSE)

    def loss_of(step: int) -> torch.Tensor:
        if rank == 1 and step == 4:
            os._exit(1)
        return loss(model, step)

    def find_survivors() -> tuple[str, int, int]:
        return f"file://{folder}/second", rank // 2, 2

    names = block(opt=opt, loss_of=loss_of, find_survivors=find_survivors, steps=8, backend="gloo")
    assert names.lost == [1] and names.scheduler.last_epoch == 8
    assert opt.param_groups[0]["lr"] == opt.defaults["lr"] / 16
    return names.step, flat(model).numpy().tobytes(), opt.param_groups[0]["lr"]


@pytest.mark.gloo_only("on NCCL the default group has no checked waits")
def test_the_manual(ranks, tmp_path):
    first, _, second = ranks(3, from_the_manual, tmp_path, may_fail=True)
    assert first == second and first[0] == 8
