# SPDX-License-Identifier: Apache-2.0
"""GPUs that send their sparse messages through the host."""

import multiprocessing
import threading
import time

import lost_peers
import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from manual_blocks import manual_blocks
from reference import equal_on_all_ranks, flat, loss, mlp, nodes_mesh, ours, train
from regrouping import Member
from runs import WAYS, Run
from scape._comm.transport import is_staged
from test_regroup_failures import ALL, MODES, dies_in_a_step, every_point
from torch.distributed.fsdp import fully_shard

RECOMMENDED = {"damping": 4, "delay": 1, "max_grad_norm": 0.1}
OVERLAPPED = {**RECOMMENDED, "overlap_backward": True, "buckets": 2}
UNDELAYED = {"ramp_steps": 2, "max_grad_norm": 0.1, "overlap_backward": True, "buckets": 2}
OPTIONS = {
    "recommended": RECOMMENDED,
    "overlapped": OVERLAPPED,
    "undelayed": UNDELAYED,
    "plain": {},
}
fork = multiprocessing.get_context("fork")


def flat_job(options, **more):
    model = mlp()
    return model, ours(model, options, **more)


def nodes_job(options, **more):
    return flat_job(options, ranks_per_node=2, **more)


def fsdp2_job(options, **more):
    mesh = nodes_mesh()
    model = fully_shard(mlp(), mesh=mesh["within"])
    return model, ours(model, options, process_group=mesh["between"].get_group(), **more)


def trained(model, optimizer):
    train(model, optimizer, 4)
    norm = optimizer.gradient_norm().item()
    optimizer.flush()
    return flat(model), norm


def against_nccl(job, options):
    expected, norm = trained(*job(options))
    model, optimizer = job(options, transport="host")
    replica = optimizer._replica
    assert is_staged(replica.comm.group, machine.device())
    assert replica.within is None or not is_staged(replica.within, machine.device())
    weights, own_norm = trained(model, optimizer)
    assert torch.equal(weights, expected) and own_norm == norm


@pytest.mark.gpu_only
@pytest.mark.parametrize(
    "mode", [pytest.param("recommended", marks=pytest.mark.core), *[*OPTIONS][1:]]
)
def test_the_host_gives_the_bits_of_nccl(ranks, mode):
    ranks(3 if mode == "plain" else 2, against_nccl, flat_job, OPTIONS[mode])


@pytest.mark.gpu_only
@pytest.mark.parametrize(
    ("job", "mode"),
    [(fsdp2_job, "overlapped"), (nodes_job, "recommended"), (nodes_job, "undelayed")],
)
def test_so_it_does_with_nccl_within_the_nodes(ranks, job, mode):
    ranks(4, against_nccl, job, OPTIONS[mode])


@pytest.mark.gpu_only
@pytest.mark.nvidia
def test_so_it_does_with_nvidias_nccl_within_the_nodes(ranks):
    ranks.environment = lambda rank: {"NCCL_HOSTID": f"host{rank // 2}"}
    ranks(4, against_nccl, nodes_job, OVERLAPPED)


def is_idle_beside_a_late_peer(job, options, transport, measured):
    """The last rank holds its messages back until all ranks of the first replica have measured."""
    model, optimizer = job(options, transport=transport)
    train(model, optimizer, 3)
    optimizer.deliver()
    loss(model, 3).backward()
    torch.cuda.synchronize()
    rank, size, is_idle = dist.get_rank(), dist.get_world_size(), None
    if rank == size - 1:
        measured.wait()
    optimizer.step()
    if rank < size // 2:
        time.sleep(2)  # for the tail to enqueue all that does not depend on the late rank
        waiter = threading.Thread(target=torch.cuda.synchronize, args=[machine.device()])
        waiter.start()
        waiter.join(60 if transport == "host" else 2)
        is_idle = not waiter.is_alive()
        measured.wait()
    optimizer.deliver()
    assert equal_on_all_ranks(model)
    return is_idle


@pytest.mark.gpu_only
@pytest.mark.parametrize(
    ("job", "count", "transport"),
    [(flat_job, 2, "host"), (flat_job, 2, "nccl"), (fsdp2_job, 4, "host"), (nodes_job, 4, "host")],
)
def test_the_gpu_is_idle_while_a_message_is_held_back(ranks, job, count, transport):
    # With nodes, the late rank's own node is held up too, so the gradients are averaged earlier.
    options = OVERLAPPED if job is nodes_job else RECOMMENDED
    measured = fork.Barrier(count // 2 + 1)
    answers = ranks(count, is_idle_beside_a_late_peer, job, options, transport, measured)
    assert answers[: count // 2] == [transport == "host"] * (count // 2)


def in_steady_state(options):
    model, optimizer = flat_job(options)
    staging = optimizer._replica.comm.via_host
    reserved, take, offsets = staging._reserve, staging._reserve.take, []
    reserved.take = lambda *args: offsets.append((part := take(*args))[1]) or part
    train(model, optimizer, 10)  # the next audit is in step 16
    batch = torch.randn(4, 32).to(machine.device())
    optimizer._replica.join()
    # The debug mode sees the waits of all threads, so a delayed step's tail must not synchronize.
    torch.cuda.set_sync_debug_mode("error")
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer._replica.join()
    torch.cuda.set_sync_debug_mode("default")
    optimizer.deliver()
    assert len(offsets) > 30 and None not in offsets and staging._reserve is reserved
    assert 0 < optimizer.memory()["pinned"] < 4 * len(flat(model))


@pytest.mark.gpu_only
@pytest.mark.parametrize("mode", ["recommended", "overlapped"])
def test_steps_stay_in_the_reserved_memory_and_do_not_wait_for_the_device(ranks, mode):
    ranks.share_a_gpu = True
    ranks(2, in_steady_state, OPTIONS[mode])


def on_one_gpu(folder):
    run = Run(**RECOMMENDED, ramp_steps=None)
    run.train(0, 2)
    run.save(folder)
    expected = run.train(2, 4)
    for way in WAYS:
        run.load(folder, way)
        assert run.train(2, 4) == expected, way
    run.optimizer.deliver()
    assert equal_on_all_ranks(run.model)
    model, optimizer = nodes_job(OVERLAPPED)  # NCCL would refuse a node whose ranks share a GPU
    assert is_staged(optimizer._replica.within, machine.device())
    assert equal_on_all_ranks(trained(model, optimizer)[0])


@pytest.mark.gpu_only
def test_ranks_share_a_gpu_and_resume_bitwise(ranks, tmp_path):
    ranks.share_a_gpu = True
    ranks(2, on_one_gpu, tmp_path)


@on_ranks(2)
def test_the_argument_is_honoured_or_refused():
    (block,) = manual_blocks("transports.md", "python")
    model = mlp()
    optimizer = block(scape=scape, model=model).opt
    assert equal_on_all_ranks(trained(model, optimizer)[0])
    assert ("pinned" in optimizer.memory()) == machine.on_gpu()

    with pytest.raises(ValueError, match="transport is 'gloo', expected 'host', 'nccl' or None"):
        ours(model, transport="gloo")
    with pytest.raises(ValueError, match="transport is"):
        ours(model, transport="host" if dist.get_rank() else None)
    with pytest.raises(RuntimeError, match="transport='nccl' needs GPUs and NCCL"):
        ours(model, transport="nccl", process_group=dist.new_group(backend="gloo"))


@pytest.mark.gpu_only
@pytest.mark.parametrize(("mode", "stride"), [("damped", 1), ("both", 4), ("flat", 5)])
def test_a_rank_dies_at_each_point_of_a_step(ranks, mode, stride):
    ranks.share_a_gpu = True
    assert ranks(3, every_point, {**MODES[mode], "transport": "host"}, [0], stride)[0] * stride > 8


def a_node_dies():
    member = Member({**MODES["both"], "transport": "host"}, width=2)
    member.regroup(ALL)
    assert not is_staged(member.optimizer._replica.within, machine.device())
    assert dies_in_a_step(member, 0, 9, width=2)
    member.train(1)
    member.optimizer.deliver()
    member.compare(ALL)


@pytest.mark.gpu_only
def test_a_node_dies(ranks, capfd):
    with lost_peers.expected(capfd):
        ranks(6, a_node_dies)


@pytest.mark.gpu_only
@on_ranks(2)
def test_a_regroup_on_an_nccl_group_stays_on_the_host():
    model, optimizer = flat_job(RECOMMENDED, transport="host")
    train(model, optimizer, 2)
    assert optimizer.regroup(dist.new_group()).step == 2
    assert is_staged(optimizer._replica.comm.group, machine.device())
    assert equal_on_all_ranks(trained(model, optimizer)[0])
