# SPDX-License-Identifier: Apache-2.0
"""Plain tensors that are split or tied, summed gradients, and experts with replicas of their own.

The gradients are given and not computed, so that a rank's part is a slice of the whole."""

import functools

import machine
import pytest
import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from forking import on_ranks
from reference import (
    ADAM,
    CLOSE,
    DENSE,
    SPARSE,
    gap,
    loss,
    mlp,
    no_warning,
    ours,
    theirs,
    train,
)
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

CLIP = 0.5
MODES = [{}, {"overlap_backward": True}]


def random(*seed, rows=16):
    generator = torch.Generator().manual_seed(hash(seed))
    return torch.randn(rows, 32, generator=generator).to(machine.device())


def weights(**tensors):
    return nn.ParameterDict({name: nn.Parameter(t.clone()) for name, t in tensors.items()})


def backward(model, gradients):
    sum((model[name] * g).sum() for name, g in gradients.items()).backward()


def dense_run(start, gradients, steps):
    """Returns the whole model and the last norm. `gradients(step)` are the reduced ones."""
    model = weights(**start)
    optimizer = theirs(model)
    for step in range(steps):
        backward(model, gradients(step))
        norm = nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        optimizer.step()
        optimizer.zero_grad()
    return model, pytest.approx(norm.item(), rel=1e-5)


def equal_in(group, tensor):
    first = tensor.detach().clone()
    dist.broadcast(first, dist.get_global_rank(group, 0), group)
    return torch.equal(first, tensor)


@functools.cache  # Each new group costs connections and threads.
def grid():
    """Returns this rank's replica and part, and the groups of the replicas and of the parts."""
    mesh = init_device_mesh(machine.device().type, (dist.get_world_size() // 2, 2))
    return *mesh.get_coordinate(), mesh.get_group(0), mesh.get_group(1)


class TensorParallel:
    """Each of two ranks has half of "matrix" and a copy of "shared"."""

    def __init__(self, **options):
        self.replica, self.part, replicas, self.parts = grid()
        self.model = weights(matrix=random(0).chunk(2)[self.part], shared=random(1))
        options = {"split": {self.parts: "matrix"}, **options}
        self.optimizer = ours(self.model, process_group=replicas, max_grad_norm=CLIP, **options)

    def train(self, steps):
        for step in steps:
            matrix = random(2, step, self.replica).chunk(2)[self.part]
            backward(self.model, {"matrix": matrix, "shared": random(3, step, self.replica)})
            self.optimizer.step()
            self.optimizer.zero_grad()
        return self


def split_tensors():
    def mean(step):
        pairs = ("matrix", 2), ("shared", 3)
        return {name: (random(k, step, 0) + random(k, step, 1)) / 2 for name, k in pairs}

    whole, norm = dense_run({"matrix": random(0), "shared": random(1)}, mean, 4)
    for mode in MODES:
        with no_warning():
            run = TensorParallel(**mode).train(range(4))
            assert gap(run.model, [whole["matrix"].chunk(2)[run.part], whole["shared"]]) < CLOSE
            assert run.optimizer.report()["gradient_norm"] == norm
            run = TensorParallel(**mode, **SPARSE, wire="float4").train(range(12))
        assert equal_in(run.parts, run.model["shared"])

    with pytest.raises(RuntimeError, match="different 'matrix'.* name them in split"):
        TensorParallel(split={run.parts: []}).train(range(2))
    model, (_, part, replicas, parts) = mlp(), grid()
    for split, message in [
        ({replicas: "0"}, "process_group, of ranks .* share more than this rank"),
        ({parts: "missing"}, "split has 'missing', which is no parameter"),
        ({parts: ["0"] * part}, "dimensions split over.* differs"),
        (["0"], "split is a list, expected a dict"),
        ({"tp": "0"}, "split has the key 'tp'"),
    ]:
        with pytest.raises(ValueError, match=message):
            ours(model, process_group=replicas, split=split)


@on_ranks(2)
def test_copies_that_have_drifted_since_the_last_audit_are_not_saved(tmp_path):
    run = TensorParallel().train(range(3))
    checkpoints = scape.Checkpoints(tmp_path, {"model": run.model, "optimizer": run.optimizer})
    run.model["shared"].data += run.part
    with pytest.raises(scape.CheckpointError, match="not saved.* different 'shared'"):
        checkpoints.save(3)
    assert not [*tmp_path.glob("run-*")]


def tied_tensors():
    replica, stage, replicas, stages = grid()
    options = {"process_group": replicas, "pipeline_group": stages, "max_grad_norm": CLIP}

    def run(steps, sums=True, **more):
        model = weights(embedding=random(0), layer=random(1, stage))
        optimizer = ours(model, tied={stages: "embedding"}, **options, **more)
        for step in range(steps):
            gradients = (random(k, step, replica, stage) for k in (2, 3))
            backward(model, dict(zip(("embedding", "layer"), gradients)))
            if sums:
                dist.all_reduce(model["embedding"].grad, group=stages)
            optimizer.step()
            optimizer.zero_grad()
        return model, optimizer

    def mean(step):
        def of(k, stage):
            return (random(k, step, 0, stage) + random(k, step, 1, stage)) / 2

        return {"embedding": of(2, 0) + of(2, 1), "0": of(3, 0), "1": of(3, 1)}

    whole, norm = dense_run({"embedding": random(0), "0": random(1, 0), "1": random(1, 1)}, mean, 4)
    for mode in MODES:
        with no_warning():
            model, optimizer = run(4, **mode)
            assert gap(model, [whole["embedding"], whole[str(stage)]]) < CLOSE
            assert optimizer.report()["gradient_norm"] == norm
            model, _ = run(12, **mode, **SPARSE, wire="float4")
        assert equal_in(stages, model["embedding"])

    with pytest.raises(RuntimeError, match="different 'embedding', which are tied.* sum their"):
        run(2, sums=False)
    with pytest.raises(ValueError, match="the list of tied tensors is"):
        ours(weights(embedding=random(0, rows=4 + stage)), tied={stages: "embedding"}, **options)


def experts():
    """Four replicas of "dense". Each expert is on two of them, and sees the tokens of all."""
    _, expert, replicas, others = grid()
    rank = dist.get_rank()

    def make(theirs=(), **mode):
        model = weights(dense=random(0), expert=random(1, expert))
        own = {"process_group": replicas, "split": {others: model["expert"]}, **dict(theirs)}
        second = scape.SparseAdamW(
            [model["expert"]], gradient_divide_factor=4, **{**ADAM, **DENSE, **mode, **own}
        )
        first = ours(model, params=[model["dense"]], max_grad_norm=CLIP, also_steps=second, **mode)
        return model, first, second

    def mean(step):
        found = {str(e): (random(3, step, e) + random(3, step, e + 2)) / 4 for e in (0, 1)}
        return {"dense": sum(random(2, step, r) for r in range(4)) / 4, **found}

    whole, norm = dense_run({"dense": random(0), "0": random(1, 0), "1": random(1, 1)}, mean, 4)
    for mode in MODES:
        with no_warning():
            model, first, second = make(**mode)
            with pytest.raises(RuntimeError, match="call step.. of that one"):
                second.step()
            scaler = scape.GradScaler(machine.device().type, init_scale=4)
            for step in range(5):
                own = random(3, step, rank) * (torch.inf if (step, rank) == (4, 3) else 1)
                value = (model["dense"] * random(2, step, rank) + model["expert"] * own).sum() / 2
                with first.no_sync():
                    scaler.scale(value).backward(retain_graph=True)
                scaler.scale(value).backward()
                scaler.step(first)
                scaler.update()
                if step % 2:
                    second.step()
                first.zero_grad()
                if step == 3:
                    assert [o.report()["gradient_norm"] for o in (first, second)] == [norm, norm]
        assert first.report()["skipped"] and second.report()["skipped"] and scaler.get_scale() == 2
        assert gap(model, [whole["dense"], whole[str(expert)]]) < CLOSE

    with pytest.raises(ValueError, match="cover 4 ranks here and 2"):
        make({"split": None})
    with pytest.raises(ValueError, match="already shares its step"):
        ours(mlp(), also_steps=second)
    with pytest.raises(ValueError, match="also_steps has a AdamW"):
        ours(mlp(), also_steps=theirs(mlp()))


@pytest.mark.parametrize("case", [split_tensors, tied_tensors, experts])
def test_declared_parts_match_the_whole_model(ranks, case):
    ranks(4, case)


@on_ranks(2)
def test_gradients_can_be_summed():
    twin = mlp()
    train(twin, theirs(twin), 4, lambda *at: 2 * loss(*at), clip=0.05)
    for mode in MODES:
        model = mlp()
        optimizer = ours(
            model,
            params=model[0].parameters(),
            gradient_divide_factor=1,
            max_grad_norm=0.05,
            **mode,
        )
        optimizer.average_gradients(second := theirs(model[2]))
        train(model, [optimizer, second], 4)
        assert gap(model, twin) < CLOSE
    for factor in (0, -1, torch.nan, "sum"):
        with pytest.raises(ValueError, match="gradient_divide_factor is"):
            ours(mlp(), gradient_divide_factor=factor)


def restart(folder, saves):
    """Returns this rank's moments after saving, or after loading."""
    run = TensorParallel(**SPARSE)
    state = {f"model-{run.part}": run.model, "optimizer": run.optimizer}
    if saves:
        run.train(range(7))
        dcp.save(state, checkpoint_id=folder)
    else:
        dcp.load(state, checkpoint_id=folder)
    moments = run.optimizer.adamw_state_dict()["state"]
    with no_warning():
        run.train(range(7, 10))
    assert equal_in(run.parts, run.model["shared"]) and run.optimizer.report()["step"] == 9
    return moments


@pytest.mark.parametrize(("before", "after"), [(4, 2), pytest.param(4, 6, marks=pytest.mark.slow)])
def test_a_split_model_restarts_with_other_replicas(ranks, tmp_path, before, after):
    saved = ranks(before, restart, tmp_path / "saved", True)
    for rank, moments in enumerate(ranks(after, restart, tmp_path / "saved", False)):
        torch.testing.assert_close(moments, saved[rank % 2], rtol=0, atol=0)
