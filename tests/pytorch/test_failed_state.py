# SPDX-License-Identifier: Apache-2.0
"""The state that survivors save after a failed step, and states on groups of their own."""

import os
import signal
from contextlib import nullcontext
from datetime import timedelta

import machine
import pytest
import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from forking import Failure, on_ranks
from reference import step_on
from saved_jobs import HALVES, LAST, NODES, OVERLAP, Job, by_tensor, expect_equal, write_rank_files
from scape._comm import standalone
from scape._state import lone_saves
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

kills = pytest.mark.gloo_only("a killed rank's NCCL peers wait for their timeout")

STEPS = 4
TIMEOUT = timedelta(minutes=2)
KEPT = ("m", "v", "age", "rest")


class Saved(Exception):
    """Ends a survivor without the harness's barrier."""


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def own_arrays(optimizer):
    """Like by_tensor(), without communication: NaN where another rank is the owner."""
    found = {}
    for each in optimizer._replica.parameter_sets:
        engine = each.engine
        owned = engine.first_moment, engine.second_moment, engine.ages, engine.weight_residual
        for i, p in enumerate(each.parameters):
            for array, values in zip(KEPT, owned):
                row = torch.full([p.length], torch.nan, dtype=torch.float64)
                for state, own in each.pieces(i):
                    row[own] = values[state].double()
                found[p.name, array] = row.view(p.tensor.shape)
    return found


def save(folder, model, optimizer):
    saved = {"optimizer": optimizer.state_dict(), "arrays": own_arrays(optimizer)}
    weights = {
        name: getattr(p, "_local_tensor", p).detach() for name, p in model.named_parameters()
    }
    torch.save({**saved, "weights": weights}, folder / f"{dist.get_rank()}.pt")


def saving_alone():
    """A rank that has noticed no failure writes its file, and then misses the others."""
    lone_saves.PATIENCE_SECONDS = 0
    return pytest.raises(RuntimeError, match="ranks have saved their state_dict")


def fail(folder, lost, unaware, options):
    """The `unaware` ranks save before the failure. The others have one more step."""
    job, rank = Job(**options), dist.get_rank()
    for step in range(STEPS):
        if step == STEPS - 1 and rank in unaware:
            with saving_alone():
                save(folder, job.model, job.optimizer)
        job.step(100 * step + rank)
    job.optimizer.state_dict()
    dist.barrier()
    if rank in lost:
        die()
    with pytest.raises(scape.PeerError):
        for step in range(3):
            job.step(step)
    if rank not in unaware:
        save(folder, job.model, job.optimizer)
    with pytest.raises(scape.PeerError):
        job.optimizer.consolidate_state_dict()
    raise Saved


def survive(ranks, count, function, *args, lost):
    answers = ranks(count, function, *args, may_fail=True)
    assert answers == [
        Failure("ended with exit code -9" if rank in lost else "Saved: ") for rank in range(count)
    ]


def files_in(folder):
    return [torch.load(path, mmap=True) for path in sorted(folder.glob("*.pt"))]


def expect_same_weights(model, group=None):
    for p in model.parameters():
        own = getattr(p, "_local_tensor", p).detach()
        first = own.clone()
        dist.broadcast(first, dist.get_global_rank(group or dist.group.WORLD, 0), group)
        assert torch.equal(own, first) and own.isfinite().all()


def resume(folder, lost, options):
    files, job = files_in(folder), Job(**options)
    job.model.load_state_dict(files[dist.get_rank() % len(files)]["weights"])
    with pytest.warns(UserWarning, match=rf"parts of ranks \{lost} of \d are lost") as warned:
        job.optimizer.load_state_dict([file["optimizer"] for file in files])
    assert len(warned) == 1
    expect_same_weights(job.model)
    assert all(torch.equal(p, files[0]["weights"][name]) for name, p in job.model.items())

    found, restarted = by_tensor(job.optimizer), 0
    for key in files[0]["arrays"]:
        owners = torch.stack([file["arrays"][key] for file in files])
        assert torch.equal(found[key], owners.nansum(0)), key
        restarted += int(owners.isnan().all(0).sum())
    assert restarted > 0 and found["conv", "residual"].any()
    assert found["conv", "steps"] == STEPS

    for step in range(2):
        job.step(step + dist.get_rank())
    job.optimizer.deliver()
    assert job.optimizer.report()["step"] == STEPS + 1
    expect_same_weights(job.model)
    healthy = Job(**options).optimizer
    healthy.load_state_dict(job.own_state())
    expect_equal(by_tensor(healthy), by_tensor(job.optimizer))


@kills
@pytest.mark.parametrize(
    ("count", "lost", "unaware", "sizes", "options"),
    [
        pytest.param(3, [0], [], [1, 2, 4], {}, id="plain"),
        pytest.param(3, [1], [2], [3], {**OVERLAP, **HALVES}, id="buckets, one unaware"),
        pytest.param(3, [2], [], [2], {"delay": 1, "save_mean_residual": True}, id="delay"),
        pytest.param(4, [3], [], [2], NODES, id="nodes"),
        pytest.param(3, [2], [1], [2], {"delay": 1, **OVERLAP}, marks=pytest.mark.slow, id="all"),
        pytest.param(4, [0, 1], [], [6], {**NODES, **OVERLAP}, marks=pytest.mark.slow, id="node"),
    ],
)
def test_the_survivors_states_load(ranks, tmp_path, count, lost, unaware, sizes, options):
    survive(ranks, count, fail, tmp_path, lost, unaware, options, lost=lost)
    for size in sizes:
        ranks(size, resume, tmp_path, lost, options)


def convert(folder, options, changes):
    def load(**options):
        job = Job(**options)
        with pytest.warns(UserWarning, match="are lost"):
            job.optimizer.load_state_dict([file["optimizer"] for file in files_in(folder)])
        moments = [each.engine.second_moment for each in job.optimizer._replica.parameter_sets]
        dist.all_reduce(restarting := torch.cat(moments).signbit().sum())  # they are -0
        return by_tensor(job.optimizer), restarting, job.next_steps()

    expected, restarting, (later, counts) = load(**options)
    for changed in changes:
        found, its_restarting, (its_later, its_counts) = load(**changed)
        expect_equal(found, expected)
        assert its_restarting == restarting > 0 and its_counts == counts
        # An element's age shows whether the mask had it.
        assert all(torch.equal(its_later[key], later[key]) for key in later if key[1] == "age")


@kills
@pytest.mark.parametrize(
    ("count", "lost", "options", "changes"),
    [
        (3, [1], {}, [{**NODES, **LAST}, OVERLAP]),
        pytest.param(4, [0], {**NODES, **OVERLAP}, [LAST, NODES], marks=pytest.mark.slow),
    ],
)
def test_the_survivors_states_convert(ranks, tmp_path, count, lost, options, changes):
    survive(ranks, count, fail, tmp_path, lost, [], options, lost=lost)
    ranks(2, convert, tmp_path, options, changes)


def refusals(folder):
    failed = [file["optimizer"] for file in files_in(folder)]
    job, rank = Job(), dist.get_rank()
    early = job.own_state()
    for step in range(3):
        job.step(step)
    healthy = [None] * 3
    dist.all_gather_object(healthy, job.own_state())
    dist.broadcast_object_list(early := [early], 2)
    before = by_tensor(job.optimizer)
    for states, text in (
        (healthy[:2], "only the parts of ranks"),
        (failed[rank % 2], "different parts of a failed step"),
        (failed if rank else healthy, "of a failed step"),
        (failed + early, "not saved after the same failure"),
        (failed + failed[:1], "part of rank 0 twice"),
        ([*failed, None], "entry 2 of the list is not a state"),
        ([], "empty"),
    ):
        with pytest.raises(ValueError, match=text):
            job.optimizer.load_state_dict(states)
    expect_equal(by_tensor(job.optimizer), before)
    record = failed[1]["state"][0]["scape"]
    record["1"] = record["1"].clone()
    record["1"][-100] ^= 1
    with pytest.raises(ValueError, match="checksum"):
        job.optimizer.load_state_dict(failed)
    expect_equal(by_tensor(job.optimizer), before)

    other = Job(**OVERLAP).optimizer
    other.load_state_dict(healthy)
    expect_equal(by_tensor(other), before)


@kills
def test_what_is_not_the_state_of_one_failure_is_refused(ranks, tmp_path):
    survive(ranks, 3, fail, tmp_path, [2], [], {}, lost=[2])
    ranks(3, refusals, tmp_path)


def fail_while_saving(folder):
    job = Job(save_mean_residual=True)
    job.step(dist.get_rank())
    job.optimizer.report()
    dist.barrier()
    if dist.get_rank() == 1:
        die()
    with pytest.warns(UserWarning, match="gives a failed step's state"):
        dcp.save({"optimizer": job.optimizer}, checkpoint_id=folder, no_dist=True)
    raise Saved


def resume_with_dcp(folder):
    job = Job()
    with pytest.warns(UserWarning, match=r"ranks \[1\] of 2 are lost"):
        dcp.load({"optimizer": job.optimizer}, checkpoint_id=folder)
    job.step(0)
    assert job.optimizer.report()["step"] == 1


@kills
def test_state_dict_may_be_the_first_to_notice(ranks, tmp_path):
    survive(ranks, 2, fail_while_saving, tmp_path / "dcp", lost=[1])
    ranks(2, resume_with_dcp, tmp_path / "dcp")


def sharded_job():
    """Replicas of two ranks, which both have all of the last layer."""
    mesh = init_device_mesh("cpu", (dist.get_world_size() // 2, 2), mesh_dim_names=("out", "in"))
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 32))
    fully_shard(model[0], mesh=mesh["in"])
    group = mesh.get_group("out")
    optimizer = scape.SparseAdamW(
        model.parameters(), ramp_steps=1, process_group=group, model=model
    )

    def step():
        step_on(model(torch.randn(4, 32) + dist.get_rank() // 2).square().mean(), optimizer)

    return model, optimizer, group, step


def fail_sharded(folder):
    """The last rank's state is a step older."""
    _, optimizer, _, step = sharded_job()
    for _ in range(STEPS):
        before = optimizer.state_dict()
        step()
    optimizer.state_dict()
    dist.barrier()
    if dist.get_rank() < 2:
        die()
    with pytest.raises(scape.PeerError):
        step()
    state = before if dist.get_rank() == 3 else optimizer.state_dict()
    with saving_alone() if state is before else nullcontext():
        torch.save({"optimizer": state}, folder / f"{dist.get_rank()}.pt")
    raise Saved


def resume_sharded(folder):
    model, optimizer, group, step = sharded_job()
    model[2].weight.data += dist.get_rank()
    with pytest.warns(UserWarning, match=r"ranks \[0\] of 2 are lost"):
        optimizer.load_state_dict([file["optimizer"] for file in files_in(folder)])
    assert optimizer._replica.parameter_sets[0].engine.second_moment.any() == (dist.get_rank() > 1)
    step()
    assert optimizer.report()["step"] == STEPS
    expect_same_weights(model, group)
    expect_same_weights(model[2])


@kills
def test_the_parts_of_a_split_model_go_on_in_step(ranks, tmp_path):
    survive(ranks, 4, fail_sharded, tmp_path, lost=[0, 1])
    ranks(4, resume_sharded, tmp_path)


@on_ranks(2)
def test_a_closed_group_leaves_a_state(tmp_path):
    """Rank 1 saves nothing, and its rank-local parameter starts anew."""
    rank, options = dist.get_rank(), {"rank_local": "bias", "shapes": {"bias": (9,), "w": (16, 16)}}
    store = dist.FileStore(str(tmp_path / "store"), 2)
    group = standalone.connect(store, rank, 2, machine.device(), TIMEOUT, address="127.0.0.1")
    job = Job(process_group=group, **options)
    for step in range(2):
        job.step(100 * step + rank)
    before = by_tensor(job.optimizer)
    dist.barrier()
    standalone.close(group)
    with pytest.raises(scape.PeerError):
        job.step(0)
    dist.broadcast_object_list(states := [job.optimizer.state_dict()], 0)

    new = Job(**options)
    with pytest.warns(UserWarning, match=r"ranks \[1\] of 2 are lost"):
        new.optimizer.load_state_dict(states)
    assert torch.equal(new.model["bias"], job.model["bias"]) == (rank == 0)
    found, half = by_tensor(new.optimizer)["w", "v"], 8
    assert torch.equal(found[:half], before["w", "v"][:half]) and not found[half:].any()
    for step in range(2):  # the mask in flight has nothing of the lost shard
        new.step(step)
    assert by_tensor(new.optimizer)["w", "v"][half:].any()

    new.optimizer._replica.interrupt()
    with pytest.raises(scape.PeerError):
        new.optimizer.load_state_dict(states)
    if machine.on_gpu():  # the default group's waits do not check
        with pytest.raises(RuntimeError, match="set TORCH_NCCL_BLOCKING_WAIT=1"):
            new.optimizer.state_dict()


@pytest.mark.gloo_only("NCCL's state is refused earlier")
@on_ranks(2)
def test_tied_copies_are_refused():
    model = nn.Linear(8, 8).to(machine.device())
    alone = dist.new_group([dist.get_rank()], use_local_synchronization=True)
    stages = {"pipeline_group": dist.group.WORLD, "tied": {dist.group.WORLD: "weight"}}
    options = {"model": model, "ramp_steps": 0, "process_group": alone, **stages}
    optimizer = scape.SparseAdamW(model.parameters(), **options)
    optimizer._replica.interrupt()
    with pytest.raises(RuntimeError, match="copies of the tied 'weight'"):
        optimizer.state_dict()


def on_own_group(folder, regroups):
    """Each rank has a default group of its own, and is its rank 0."""
    rank, size = dist.get_rank(), dist.get_world_size()
    dist.barrier()
    dist.destroy_process_group()
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    store = dist.FileStore(str(folder / "store"), size)
    group = standalone.connect(store, rank, size, machine.device(), TIMEOUT, address="127.0.0.1")

    def new_job():
        job = Job(**({} if regroups else {"process_group": group}))
        if regroups:
            job.optimizer.regroup(group)
        return job

    job = new_job()
    for step in range(STEPS):
        job.step(100 * step + rank)
    before = by_tensor(job.optimizer)
    dcp.save({"optimizer": job.optimizer}, checkpoint_id=folder / "dcp", process_group=group)
    index = write_rank_files(job.optimizer, folder, group)
    whole = job.whole_state()
    for state in job.own_state(), whole, index, None:
        optimizer = new_job().optimizer
        if state is None:
            dcp.load({"optimizer": optimizer}, checkpoint_id=folder / "dcp", process_group=group)
        else:
            optimizer.load_state_dict(state)
        expect_equal(by_tensor(optimizer), before)
    dist.barrier(group)
    return before, whole, index


def on_default_group(folder, before, whole, index):
    for state in whole, index, None:
        optimizer = Job().optimizer
        if state is None:
            dcp.load({"optimizer": optimizer}, checkpoint_id=folder / "dcp")
        else:
            optimizer.load_state_dict(state)
        expect_equal(by_tensor(optimizer), before)


@pytest.mark.gloo_only("it replaces the default group by one of gloo")
@pytest.mark.parametrize("regroups", [False, True])
@pytest.mark.skipif(torch.__version__ < "2.8", reason="torch 2.7's DCP hangs on a subgroup")
def test_states_need_no_default_group_of_all_replicas(ranks, tmp_path, regroups):
    saved, _ = ranks(2, on_own_group, tmp_path, regroups)
    ranks(3, on_default_group, tmp_path, *saved)
