# SPDX-License-Identifier: Apache-2.0
"""The state conversion of release 0.4.0. Literal results are those of that release's code."""

import pickle
import zlib
from dataclasses import replace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from saved_jobs import HALVES, LAST, NODES, OVERLAP, SAVED_AT, SHAPES, Job
from scape.engine import Engine
from scape.engine_state import EngineState, compose
from scape.saved_state import parse_state
from scape.state import bucket_key, read_notes
from scape.state_conversion import Conversion
from scape.state_layout import Layout, Run, layout_of
from scape.state_names import match_buckets

pytestmark = [
    pytest.mark.gloo_only,
    pytest.mark.filterwarnings("ignore:scape. this is one rank's part"),
]
COMMON = {"rule": "adamw", "lag": 2, "steps": 5, "skipped": 1, "beta1": 0.875}
BUCKETS = Layout(["a", "b", "c"], [10, 7, 0], [100, 0, 200], [0, 64, 128, 256, 300], 2)
FLAT = replace(BUCKETS, boundaries=[0, 128, 300])


def test_layout_finds_each_tensor():
    assert BUCKETS.pieces(0) == [slice(0, 64), slice(128, 256)]
    assert BUCKETS.pieces(1) == [slice(64, 128), slice(256, 300)]
    assert [*map(BUCKETS.owned_length, (0, 1)), BUCKETS.mask_bytes()] == [192, 108, 24]
    assert [*map(BUCKETS.covered, range(3))] == [[Run(10, 110, 0)], [], [Run(0, 200, 100)]]
    assert [[*BUCKETS.owned(i).items()] for i in range(3)] == [
        [(0, [Run(10, 74, 0)]), (1, [Run(74, 110, 0)])],
        [],
        [(1, [Run(0, 28, 36), Run(156, 200, 64)]), (0, [Run(28, 156, 64)])],
    ]
    assert BUCKETS.covers_alike(replace(FLAT, starts=[10, 0, 0]))
    assert not BUCKETS.covers_alike(replace(BUCKETS, starts=[0, 7, 0]))
    assert pickle.loads(pickle.dumps(BUCKETS)) == BUCKETS


def example(layout, residual=np.float32):
    """Arrays for rank 1."""
    covered, owned = np.arange(300), np.arange(layout.owned_length(1))
    return {
        "residual": covered.astype(residual),
        "first moment": (owned / 4).astype(np.float32),
        "age": (owned % 7).astype(np.uint16),
        "mask 0": (covered % 3 == 0).astype(np.uint8),
        "mask 1": (covered % 5 == 0).astype(np.uint8),
    }


@pytest.mark.parametrize(
    "layout, residual, version, crc, checksum",
    [
        (FLAT, np.float32, 6, 0xAA652683, 0x876E9CD2),
        (FLAT, np.uint16, 7, 0x11E707DE, 0x876E9CD2),
        (BUCKETS, np.float32, 7, 0x089DF8FA, 0x76961D9E),
    ],
)
def test_compose_writes_the_bytes_of_the_release(layout, residual, version, crc, checksum):
    arrays = example(layout, residual)
    composed = compose(COMMON, layout, 1, arrays)
    assert not arrays and composed[8] == version and zlib.crc32(composed.numpy()) == crc
    state = EngineState(composed, parse_state(composed), layout.starts)
    assert (state.common, state.layout, state.checksum()) == (COMMON, layout, checksum)
    assert [*state.dtypes] == [*example(layout)]
    for name, values in example(layout, residual).items():
        assert state.array(name).dtype == state.dtypes[name] == values.dtype
        assert np.array_equal(state.array(name), values)


def test_a_corrupt_state_or_another_header_is_refused():
    state = compose(COMMON, FLAT, 1, example(FLAT))
    header = parse_state(state)
    for change, text in (
        ({"rank": 0}, "no section 'first moment' of 512 bytes"),
        ({"lag": 1}, "no section 'masks' of 48 bytes"),
        ({"lengths": [100, 1, 200]}, "shards do not cover"),
    ):
        with pytest.raises(ValueError, match=text):
            EngineState(state, {**header, **change}, FLAT.starts)
    state[-20] += 1
    with pytest.raises(ValueError, match="checksum"):
        parse_state(state)


def engine_state(state_dict, rank, bucket):
    parts = state_dict["state"][0]["scape"]
    state, notes = parts[bucket_key(rank, bucket)], read_notes(parts[f"{rank}-notes"])
    return EngineState(state, parse_state(state), notes["buckets"][bucket]["starts"])


def recomposed(state, rank):
    arrays = {name: state.array(name) for name in state.dtypes}
    return compose(state.common, state.layout, rank, arrays)


def round_trip(options):
    job, rank = Job(**options).train(), dist.get_rank()
    saved, twin = job.own_state(), Job(**options)
    for b, bucket in enumerate(twin.optimizer._replica.parameter_sets):
        state, source = engine_state(saved, rank, b), job.optimizer._replica.parameter_sets[b]
        assert state.layout == layout_of(bucket) and state.array("mask 0").any()
        assert np.array_equal(state.array("first moment"), source.engine.first_moment)
        _, restore = bucket.engine.read_own(recomposed(state, rank))  # which sorts the sections
        restore()
        assert torch.equal(bucket.engine.core.save(bucket.engine.stream()), state.bytes)


@pytest.mark.parametrize("options", [{}, {**OVERLAP, **HALVES, "lag": 2}])
def test_an_engine_reads_and_saves_a_composed_state_bitwise(ranks, options):
    ranks(2, round_trip, options)


def read_all():
    saved = Job().train().whole_state()
    alone, _ = dist.new_subgroups(1)
    job, twin = Job(process_group=alone), Job(process_group=alone)
    twin.optimizer.load_state_dict(saved)
    for b, buckets in enumerate(zip(*(j.optimizer._replica.parameter_sets for j in (job, twin)))):
        engine, expected = (bucket.engine for bucket in buckets)
        states = [saved["state"][0]["scape"][bucket_key(rank, b)] for rank in range(2)]
        with pytest.raises(RuntimeError, match="the number of ranks"):
            Engine.read_all(engine, states[:1])
        step, restore = Engine.read_all(engine, states=states)
        assert step == SAVED_AT and not engine.first_moment.any()
        restore()
        assert torch.equal(engine.core.save(0), expected.core.save(0))


def test_an_engine_reshards_the_states_of_all_ranks(ranks):
    ranks(2, read_all)


def conversions(optimizer, saved, held, exchange):
    """Of each bucket, from the parts of the ranks `held`."""
    buckets, replicas = optimizer._replica.parameter_sets, optimizer._replica.replicas
    names = [engine_state(saved, held[0], b).layout.names for b in range(len(buckets))]
    for bucket, (b, indices) in zip(buckets, match_buckets(names, buckets)):
        parts = {rank: engine_state(saved, rank, b) for rank in held}
        yield Conversion(bucket, indices, parts, replicas, exchange)


def convert(before, after):
    source, job, rank = Job(**before).train(), Job(**after), dist.get_rank()
    own, whole = source.own_state(), source.whole_state()
    job.optimizer.load_state_dict(whole)
    loaded, node = job.own_state(), rank // after.get("ranks_per_node", 1)
    for way in (own, [rank], True), (whole, range(dist.get_world_size()), False):
        for b, conversion in enumerate(conversions(Job(**after).optimizer, *way)):
            conversion.run()
            expected = engine_state(loaded, rank, b)
            assert expected.array("first moment").any()
            assert torch.equal(conversion.result(), recomposed(expected, node))


@pytest.mark.parametrize(
    "before, after",
    [
        ({**OVERLAP, **HALVES}, {**LAST, "shapes": dict(reversed(SHAPES.items()))}),
        ({}, {**NODES, **OVERLAP}),
        (NODES, {}),
    ],
)
def test_a_conversion_equals_that_of_load_state_dict(ranks, before, after):
    ranks(2, convert, before, after)


def changed_parts():
    job, rank = Job().train(), dist.get_rank()
    bucket, replicas = job.optimizer._replica.parameter_sets[0], job.optimizer._replica.replicas
    part, indices = engine_state(job.own_state(), rank, 0), range(len(bucket.parameters))
    part.array("residual")[:] = 0
    conversion = Conversion(bucket, indices, {rank: part}, replicas, True)
    conversion.run()
    assert torch.equal(conversion.result(), recomposed(part, rank))

    part.common["steps"] += rank
    with pytest.raises(ValueError, match="part 1 of the state was not saved with the others"):
        Conversion(bucket, indices, {rank: part}, replicas, True)
    with pytest.raises(ValueError, match="residuals' mean"):
        engine_state(Job(save_mean_residual=True).whole_state(), rank, 0)


def test_a_conversion_takes_changed_arrays_and_refuses_mixed_runs(ranks):
    ranks(2, changed_parts)
