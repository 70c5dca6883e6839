# SPDX-License-Identifier: Apache-2.0
"""delay=1: its bits, skipped steps, refusals, and that it waits for nothing."""

import copy
import gc
import os
import threading
import time
import weakref

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import (
    ADAM,
    SPARSE,
    average,
    equal_on_all_ranks,
    flat,
    gap,
    loss,
    mlp,
    no_warning,
    ours,
    step_on,
    theirs,
    train,
)
from test_declared import TensorParallel, backward, grid, random, weights
from torch.distributed import destroy_process_group
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

OVERLAP = {"overlap_backward": True, "buckets": 3}
MODES = [{}, OVERLAP]
START = 2
EARLY = {"density": 0.1, "ramp_steps": START, "max_grad_norm": 0.1}
DELAYED = {**EARLY, "delay": 1}


def serial(model, optimizer, steps, edit=lambda *_: None):
    """Yields the weights that a delayed run has after each step, and then after deliver().
    `optimizer` has no delay, and gets the gradients of a copy that lags behind its model."""
    older = copy.deepcopy(model)
    for step in range(steps):
        edit(older, optimizer, step)
        loss(older, step).backward()
        for p, q in zip(model.parameters(), older.parameters()):
            p.requires_grad_(q.requires_grad).grad, q.grad = q.grad, None
        if isinstance(optimizer, torch.optim.AdamW):
            average(model.parameters())
            torch.nn.utils.clip_grad_norm_(model.parameters(), EARLY["max_grad_norm"])
        older.load_state_dict(model.state_dict())
        optimizer.step()
        if step < START:
            older.load_state_dict(model.state_dict())
        yield flat(older)
    yield flat(model)


def delayed(model, optimizer, steps, edit=lambda *_: None):
    for step in range(steps):
        edit(model, optimizer, step)
        train(model, optimizer, [step])
        yield flat(model)
    optimizer.deliver()
    yield flat(model)


def schedule(model, optimizer, step):
    optimizer.param_groups[0]["lr"] = 1e-2 / (1 + step)
    optimizer.max_grad_norm = 0.1 if step < 4 else 0.01


def changes(model, optimizer, step):
    # With buckets, the top-k's candidates are listed before a tensor is known to have no gradient.
    model[0].weight.requires_grad_(step < (6 if optimizer.overlap_backward else 4))
    optimizer.param_groups[0].update(density=0.1 if step < 3 else 0.3, maximize=step == 5)


def equals_serial(modes, edit=schedule, dtype=torch.float32):
    for mode in modes:
        model, twin = mlp().to(dtype), mlp().to(dtype)
        with no_warning():
            plain, optimizer = ours(twin, EARLY, **mode), ours(model, DELAYED, **mode)
            expected = [*serial(twin, plain, 7, edit)]
            found = [*delayed(model, optimizer, 7, edit)]
        assert [*map(torch.equal, found, expected)] == [True] * 8, mode
        for key in "step", "density", "gradient_norm":
            assert optimizer.report()[key] == plain.report()[key]
        assert equal_on_all_ranks(model)


@pytest.mark.core
def test_it_is_bitwise_a_serial_run_on_older_weights(ranks):
    ranks(2, equals_serial, MODES)


def test_so_is_a_hierarchy(ranks):
    ranks(4, equals_serial, [{**mode, "ranks_per_node": 2} for mode in MODES])


def test_so_is_a_run_that_freezes_and_changes_its_density(ranks):
    ranks(2, equals_serial, MODES, changes)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_so_are_other_options(ranks, count):
    modes = [{"residual_dtype": "bfloat16"}, {"wire": "float32"}, {"block_length": 8, **OVERLAP}]
    modes += [{**mode, "offload_residual": True} for mode in MODES]
    ranks(count, equals_serial, modes, schedule, torch.bfloat16)


@on_ranks(2)
def test_at_density_1_it_is_adamw_on_older_weights():
    twin = mlp()
    expected = [*serial(twin, theirs(twin), 6)]
    for mode in MODES:
        model = mlp()
        optimizer = ours(model, delay=1, delay_start=START, max_grad_norm=0.1, **mode)
        assert gap([*delayed(model, optimizer, 6)], expected) < 1e-6


def split(**options):
    del options["max_grad_norm"]
    run = TensorParallel(**options).train(range(5))
    return run.model, run.optimizer


def given_gradients(model, optimizer, **seeds):
    for step in range(5):
        backward(model, {name: random(step, *seed) for name, seed in seeds.items()})
        optimizer.step()
        optimizer.zero_grad()
    return model, optimizer


def tied(**options):
    replica, stage, replicas, stages = grid()
    model = weights(embedding=random(0), layer=random(1, stage))
    options.update(process_group=replicas, pipeline_group=stages, tied={stages: "embedding"})
    return given_gradients(model, ours(model, options), embedding=[replica], layer=[replica, stage])


def experts(**options):
    _, expert, replicas, others = grid()
    model, rank = weights(dense=random(0), expert=random(1, expert)), dist.get_rank()
    own = {"process_group": replicas, "split": {others: model["expert"]}}
    second = scape.SparseAdamW([model["expert"]], **ADAM, **options, **own)
    first = ours(model, options, [model["dense"]], also_steps=second)
    return given_gradients(model, first, dense=[rank], expert=[rank, 1])


def fsdp2(**options):
    mesh = init_device_mesh(machine.device().type, (2, 2), mesh_dim_names=("sparse", "shard"))
    model = fully_shard(mlp()[0], mesh=mesh["shard"])
    optimizer = ours(model, options, process_group=mesh.get_group("sparse"))
    train(model, optimizer, 5, lambda model, step: model(random(step, dist.get_rank())).sum())
    return model, optimizer


@pytest.mark.parametrize(
    "run", [experts, *(pytest.param(run, marks=pytest.mark.slow) for run in (split, tied, fsdp2))]
)
@on_ranks(4)
def test_a_split_model_is_only_late(run):
    for mode in MODES:
        with no_warning():
            (twin, plain), (model, optimizer) = run(**EARLY, **mode), run(**DELAYED, **mode)
        assert gap(model, twin) > 0 and optimizer.report()["step"] == 3
        optimizer.deliver()
        assert gap(model, twin) == 0 and optimizer.gradient_norm() == plain.gradient_norm()


def flushes():
    for mode in MODES:
        models = [weights(w=random(0)) for _ in range(2)]
        for model, options in zip(models, (EARLY, DELAYED)):
            optimizer = ours(model, options, **mode)
            for _ in range(2):
                given_gradients(model, optimizer, w=[dist.get_rank()])
                optimizer.flush()
        assert gap(*models) == 0 and optimizer.report()["density"] == 1


def overflows():
    """The scale falls in the step that overflows, as in torch."""
    for mode in MODES:
        model, seen = mlp(), []
        optimizer = ours(model, DELAYED, **mode)
        scaler = scape.GradScaler(machine.device().type, init_scale=64)
        for step in range(8):
            before, bad = flat(model), step in (1, 3, 4, 5) and dist.get_rank() == 1
            step_on(loss(model, step) * (torch.inf if bad else 1), optimizer, scaler)
            seen.append(scaler.get_scale())
            unchanged = torch.equal(before, flat(model))
            assert unchanged == optimizer.report()["skipped"] == (step in (1, 2, 4, 5, 6))
        assert seen == [64, 32, 32, 16, 8, 4, 4, 4]
        assert optimizer.report()["skipped_steps"] == 4 and equal_on_all_ranks(model)


def refusals():
    model = mlp()
    for options, message in [
        ({"delay": 2}, "delay is 2"),
        ({"delay": "1"}, "delay is '1'"),
        ({"delay": dist.get_rank()}, "delay is 1, which differs"),
        ({"delay": 1, "delay_start": -1}, "delay_start is -1"),
    ]:
        with pytest.raises(ValueError, match=message):
            ours(model, SPARSE, **options)
    optimizer = ours(model, DELAYED, **OVERLAP)
    train(model, optimizer, 3)
    with pytest.raises(RuntimeError, match=r"call deliver\(\)"):
        optimizer.adamw_state_dict()
    loss(model, 3).backward()
    with pytest.raises(RuntimeError, match=r"deliver\(\) is not possible between"):
        optimizer.deliver()
    optimizer.step()
    optimizer.deliver()
    assert optimizer.adamw_state_dict()["state"][0]["step"] == 4
    optimizer.param_groups[0]["density"] = 0.1 + 0.1 * dist.get_rank()
    with pytest.raises(RuntimeError, match="density of group 0"):
        train(model, optimizer, [4, 5])
        optimizer.deliver()


def own_threads():
    """Leaves out those that all optimizers share."""
    return {t for t in threading.enumerate() if t.name not in ("scape-wait", "scape-watch")}


def replaced():
    """With a step in flight, and with the overlap also with half of the next on one rank."""
    model = mlp()
    for mode in *MODES, OVERLAP:
        threads = {*threading.enumerate()}
        optimizer = ours(model, DELAYED, **mode)
        train(model, optimizer, 4)
        if mode and dist.get_rank() == 0:
            loss(model, 4).backward()
        replica = weakref.ref(optimizer._replica)
        del optimizer
        gc.collect()
        # One of these threads may be starting another, which cannot be joined yet.
        end = time.monotonic() + 30
        while own_threads() - threads and time.monotonic() < end:
            time.sleep(0.01)
        assert replica() is None
    train(model, ours(model, DELAYED), 4)
    assert equal_on_all_ranks(model)


@pytest.mark.parametrize("case", [flushes, overflows, refusals, replaced])
def test_around_the_step(ranks, case):
    ranks(2, case)


def wait_for(path):
    deadline = time.monotonic() + 60
    while not path.exists():
        assert time.monotonic() < deadline, f"no rank has written {path.name}"
        time.sleep(0.01)


def ahead(folder, per_node):
    """The first node takes a step and the next backward pass while the other stands still."""
    for i, mode in enumerate(MODES):
        model = mlp()
        optimizer = ours(model, DELAYED, ranks_per_node=per_node, **mode)
        for step in range(7):  # the next audit is in step 8
            if step == 5 and dist.get_rank() >= per_node:
                wait_for(folder / f"ahead{i}")
            optimizer.max_grad_norm = None  # as under Accelerate
            loss(model, step).backward()
            optimizer.max_grad_norm = 0.1
            if step == 6:
                assert optimizer.report()["step"] == 4 and optimizer.gradient_norm() > 0
                (folder / f"ahead{i}").touch()
            optimizer.step()
            optimizer.zero_grad()


@pytest.mark.gloo_only("on GPUs the host never waits")
@pytest.mark.parametrize("per_node", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_a_steady_step_waits_for_no_other_node(ranks, tmp_path, per_node):
    ranks(2 * per_node, ahead, tmp_path, per_node)


@pytest.mark.gpu_only
@on_ranks(2)
def test_a_steady_step_does_not_wait_for_the_device():
    for mode in MODES:
        model = mlp()
        optimizer = ours(model, DELAYED, **mode)
        train(model, optimizer, 5)  # the next audit is in step 8
        optimizer.gradient_norm()  # CUDA may wait when it first loads a kernel
        x = random(dist.get_rank())
        torch.cuda._sleep(4_000_000_000)  # cycles
        busy = torch.cuda.current_stream().record_event()
        torch.cuda.set_sync_debug_mode("error")
        train(model, optimizer, 2, lambda model, _, x=x: model(x).square().mean())
        optimizer.gradient_norm()
        torch.cuda.set_sync_debug_mode("default")
        assert not busy.query(), mode


@on_ranks(2)
def test_only_device_wide_calls_wait_for_the_step_in_flight(tmp_path):
    """Rank 1 holds back its step, so rank 0's stays in flight and a call that waits would hang."""

    def log_and_time():
        total = torch.ones((), device=machine.device())
        dist.all_reduce(total)
        dist.barrier()
        assert total.item() == total.cpu() == 2
        if machine.on_gpu():
            torch.cuda.current_stream().record_event().synchronize()
            torch.cuda.current_stream().synchronize()
        assert optimizer.report()["gradient_norm"] > 0 and optimizer.gradient_norm() > 0

    def empty_cache():
        torch.empty(1 << 23, device=machine.device())  # leaves a block for cudaFree
        torch.cuda.empty_cache()

    model = mlp()
    optimizer = ours(model, {"damping": 8, "delay": 1}, max_grad_norm=1.0, **OVERLAP)
    train(model, optimizer, 5)  # the next audit is in step 8
    log_and_time()  # CUDA may wait when it first loads a kernel
    for step, waits in enumerate((torch.cuda.synchronize, empty_cache), 5):
        if dist.get_rank() == 1:
            log_and_time()
            wait_for(tmp_path / str(step))
            train(model, optimizer, [step])
            continue
        train(model, optimizer, [step])
        log_and_time()
        stream = optimizer._replica.delay.worker.stream if machine.on_gpu() else None
        assert stream is None or not stream.query()
        (tmp_path / str(step)).touch()
        if stream is not None:
            waits()
            assert stream.query(), waits
    optimizer.deliver()


def lose_a_rank(mode):
    model = mlp()
    optimizer = ours(model, DELAYED, **mode)
    train(model, optimizer, 5)
    optimizer.deliver()
    dist.barrier()
    if dist.get_rank() == 1:
        os._exit(0)
    before = flat(model)
    with pytest.raises(RuntimeError, match="another rank is gone"):
        train(model, optimizer, 2)
    assert torch.equal(flat(model), before)
    return "noticed"


@pytest.mark.gloo_only("NCCL waits for its timeout")
@pytest.mark.parametrize("mode", MODES)
def test_the_next_step_raises_for_a_lost_rank(ranks, mode):
    answers = ranks(3, lose_a_rank, mode, may_fail=True)
    assert answers[0] == answers[2] == "noticed"


@on_ranks(2)
def test_destroying_the_groups_lets_the_step_in_flight_end(tmp_path):
    model, rank = mlp(), dist.get_rank()
    optimizer = ours(model, DELAYED, **OVERLAP)
    train(model, optimizer, 5)
    if rank == 1:
        wait_for(tmp_path / "leaving")
    train(model, optimizer, [5])
    (tmp_path / "leaving").touch()
    if rank == 1:
        optimizer._replica.deliver()  # It needs rank 0's part of the step.
    backend = dist.get_backend()
    destroy_process_group()
    dist.init_process_group(backend, f"file://{tmp_path}/again", world_size=2, rank=rank)
    assert optimizer.report()["step"] == 4 + rank
