# SPDX-License-Identifier: Apache-2.0
"""A state loads whole into an optimizer with other shards, slices or memory formats."""

import copy
import json
import runpy
import zlib
from pathlib import Path
from unittest import mock

import machine
import pytest
import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from forking import on_ranks
from reference import DENSE, SPARSE, gap, mlp, ours, train
from saved_jobs import (
    BFLOAT16,
    HALVES,
    LAST,
    NODES,
    OVERLAP,
    SHAPES,
    Job,
    Saved,
    by_tensor,
    expect_equal,
)
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

FIXTURES = Path(__file__).parents[1] / "fixtures"


def convert(before, *afters):
    saved = Saved(**before)
    for after in afters:
        for state in saved.own, saved.whole:
            saved.expect_in(state, **after)


@on_ranks(4)
def test_buckets_nodes_and_memory_format_change_at_once():
    with mock.patch("scape._state.reshard.CHUNK", 1500):
        saved = Saved(**OVERLAP, **NODES, **HALVES, lag=2)
        saved.expect_in(saved.own, **LAST, lag=2)
        saved = Saved(**NODES, **LAST)
        saved.expect_in(saved.whole, **OVERLAP)


@pytest.mark.slow
@pytest.mark.parametrize(
    "count, before, afters",
    [
        (4, {}, [NODES, LAST, {**OVERLAP, **NODES}, {**HALVES, "buckets": 1}]),
        (4, NODES, [{"ranks_per_node": 4}, {**OVERLAP, **NODES}, {**NODES, "block_length": 8}]),
        (3, OVERLAP, [{}, {**OVERLAP, "buckets": 1}, {**OVERLAP, "buckets": 20, **HALVES}]),
        (2, {**OVERLAP, **HALVES}, [OVERLAP, {**OVERLAP, **LAST}, {"offload_residual": True}]),
        (1, {**OVERLAP, "buckets": 1}, [{}, OVERLAP, LAST]),
    ],
)
def test_each_change(ranks, count, before, afters):
    ranks(count, convert, before, *afters)


@on_ranks(2)
def test_with_equal_options_nothing_is_converted_and_the_run_is_bitwise_the_same():
    for options in {**OVERLAP, **HALVES}, {**OVERLAP, **NODES, **LAST}:
        saved, resumed = Job(**options).train(), Job(**options)
        resumed.model.load_state_dict(saved.model.state_dict())
        with mock.patch("scape._state.load.Resharding", None):
            resumed.optimizer.load_state_dict(saved.own_state())
        for job in saved, resumed:
            for step in range(3):
                job.step(100 * step + dist.get_rank())
        assert all(map(torch.equal, saved.model.parameters(), resumed.model.parameters()))


@pytest.mark.slow
@on_ranks(2)
def test_empty_tensors_shards_and_slices():
    state, expected = None, None
    for options in NODES, {**OVERLAP, **NODES}, OVERLAP, {**NODES, **HALVES}, {}:
        job = Job(shapes={"small": (3, 5), "empty": (0, 4), "bias": (2,)}, **options)
        if state:
            job.optimizer.load_state_dict(state)
            expect_equal(by_tensor(job.optimizer), expected, BFLOAT16)
        for step in range(3):
            job.step(100 * step + dist.get_rank())
        state, expected = job.own_state(), by_tensor(job.optimizer)


@pytest.mark.slow
@on_ranks(4)
def test_another_number_of_ranks_as_well():
    three, _ = dist.new_subgroups_by_enumeration([[0, 1, 2], [3]])  # the last rank is alone
    saved = Saved(**NODES, **OVERLAP, kind=scape.SparseAdamS)
    saved.expect_in(saved.whole, process_group=three, kind=scape.SparseAdamS, **LAST)

    everything = [Saved(process_group=three, **LAST)]
    del everything[0].own  # Rank 0 alone cannot pickle its part.
    dist.broadcast_object_list(everything)
    everything[0].expect_in(everything[0].whole, **NODES, **OVERLAP)


def without_starts(state):
    """As 90aeb4c wrote it."""
    state = copy.deepcopy(state)
    parts = state["state"][0]["scape"]
    for key in [key for key in parts if key.endswith("-notes")]:
        notes = json.loads(zlib.decompress(parts[key].numpy().tobytes()))
        for parameter_set in notes["buckets"]:
            del parameter_set["starts"]
        packed = bytearray(zlib.compress(json.dumps(notes).encode()))
        parts[key] = torch.frombuffer(packed, dtype=torch.uint8)
    return state


@pytest.mark.slow
@on_ranks(4)
def test_dcp_earlier_notes_and_another_order(tmp_path):
    saved = Saved(**NODES)
    dcp.save({"optimizer": without_starts(saved.own)}, checkpoint_id=tmp_path)
    for planner in dcp.DefaultLoadPlanner, scape.LoadPlanner:

        def load(optimizer, planner=planner):
            dcp.load({"optimizer": optimizer}, checkpoint_id=tmp_path, planner=planner())

        saved.expect_in(load, **OVERLAP, **NODES)
        with mock.patch("scape._state.load.Resharding", None):
            saved.expect_in(load, **NODES)
    saved.expect_in(saved.own if dist.get_rank() else saved.whole)
    saved.expect_in(saved.own, shapes=dict(reversed(SHAPES.items())))


@on_ranks(2)
def test_what_cannot_be_converted_is_refused_and_changes_nothing():
    def refuse(state, text, **options):
        job, twin = Job(**options), Job(**options)
        with pytest.raises(ValueError, match=text):
            job.optimizer.load_state_dict(state)
        for run in job, twin:
            run.step(dist.get_rank())
        assert all(map(torch.equal, job.model.parameters(), twin.model.parameters()))

    rank, source = dist.get_rank(), Job().train()
    own, whole = source.own_state(), source.whole_state()
    renamed = {name.replace("late", "early"): shape for name, shape in SHAPES.items()}
    refuse(own, "only the state has 'late', and only this optimizer has 'early'", shapes=renamed)
    reshaped = {**SHAPES, "late": (32, 20), "last": (30, 64)}
    refuse(own, r"'late' was saved with shape \(20, 32\).*'last' changed too", shapes=reshaped)
    refuse(own, "lag", lag=2, **LAST)
    refuse(own, "update rule", kind=scape.SparseAdamS, **NODES)
    for options, text in ({"density": 0.3}, "other shards or masks"), (NODES, "different runs"):
        other = Job(**options).train().own_state()
        refuse(own if rank else other, text, **LAST)
    if rank == 0:
        whole["state"][0]["scape"]["1"][-100] ^= 1
    refuse(whole, "rank 0: .*checksum", **NODES)


@on_ranks(2)
def test_a_state_without_notes_is_converted():
    """ea9d5b1 saved no shapes."""

    def job(shape, **options):
        return Job(shapes={"conv": shape, "last": (64, 30)}, **options)

    saved = job((24, 5, 3, 3), **LAST)
    for step in range(4):
        saved.step(100 * step + dist.get_rank())
    state, rank = saved.own_state(), str(dist.get_rank())
    state["state"] = {"ranks": 2, rank: state["state"][0]["scape"][rank]}
    for shape in (24, 5, 3, 4), (5, 24, 3, 3):
        with pytest.raises(ValueError, match="the state has 'conv' with another shape"):
            job(shape).optimizer.load_state_dict(state)
    loaded, expected = job((24, 5, 3, 3), **NODES), by_tensor(saved.optimizer)
    loaded.optimizer.load_state_dict(state)
    expect_equal(by_tensor(loaded.optimizer), expected)


@pytest.mark.slow
@on_ranks(2)
def test_equal_names_are_not_guessed_apart():
    def make(**options):
        layers = [nn.Linear(16, 16, bias=False).to(machine.device()) for _ in range(2)]
        named = [item for layer in layers for item in layer.named_parameters()]
        return scape.SparseAdamW(named, ramp_steps=0, **options)

    state = make().state_dict()
    make().load_state_dict(state)
    with pytest.raises(ValueError, match="several parameters are named 'weight'"):
        make(**NODES).load_state_dict(state)


@pytest.mark.filterwarnings("ignore:scape. the rank-local", "ignore:optimizer contains a param")
@pytest.mark.parametrize(
    "release, case",
    [("ea9d5b1", "twice"), pytest.param("90aeb4c", "ignored", marks=pytest.mark.slow)],
)
@on_ranks(2)
def test_released_states_with_placeholders_are_converted(release, case):
    make = runpy.run_path(str(FIXTURES / "generate_pytorch.py"))["model_and_parameters"]
    saved = torch.load(FIXTURES / release / "pytorch" / f"{case}.pt", weights_only=True)
    state = saved["optimizer"]
    for options in {**OVERLAP, **NODES}, {}:  # the second loads what the first saves
        model, parameters = make(case)
        model.to(machine.device()).load_state_dict(saved["model"])
        optimizer = scape.SparseAdamW(parameters, model=model, **DENSE, **options)
        optimizer.load_state_dict(state)
        exported = optimizer.adamw_state_dict()
        for i, name in zip(exported["param_groups"][0]["params"], saved["exp_avg"]):
            assert gap(exported["state"][i]["exp_avg"], saved["exp_avg"][name]) < 1e-7
        state = copy.deepcopy(optimizer.state_dict())
        model(torch.full((8,), float(dist.get_rank()), device=machine.device())).sum().backward()
        optimizer.step()
        assert optimizer.report()["step"] == 3


@pytest.mark.slow
@on_ranks(4)
def test_the_replicas_of_an_fsdp2_model_exchange_their_parts(tmp_path):
    mesh = init_device_mesh(machine.device().type, (2, 2), mesh_dim_names=("replicas", "fsdp"))

    def make(**options):
        model = fully_shard(mlp(), mesh=mesh["fsdp"])
        return model, ours(model, SPARSE, process_group=mesh["replicas"].get_group(), **options)

    saved = make()
    train(*saved, 6)
    dcp.save({"optimizer": saved[1]}, checkpoint_id=tmp_path)
    loaded = make(**OVERLAP)
    dcp.load({"optimizer": loaded[1]}, checkpoint_id=tmp_path)
    expect_equal(by_tensor(loaded[1]), by_tensor(saved[1]))
    train(*loaded, 1)
