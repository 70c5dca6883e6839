# SPDX-License-Identifier: Apache-2.0
"""Calls what 0.4b and 0.5.0 added to the deprecated module paths, and has changed since."""

import numpy as np
import pytest
import scape
import torch
import torch.distributed as dist
from reference import mlp, no_warning, one_warning, ours, train
from scape import engine_state as es
from scape._step.private_parts import PrivateParts
from test_released_state import BUCKETS, COMMON, example

pytestmark = pytest.mark.gloo_only
CPU = torch.device("cpu")


@pytest.mark.parametrize("residual", [np.float32, np.uint16])
def test_a_record_is_written_and_read_by_sections(residual):
    arrays = example(BUCKETS, residual)
    masks = [arrays.pop(f"mask {slot}") for slot in range(2)]
    blocks = [block for mask in masks for block in es.mask_blocks(np.split(mask, [7]), BUCKETS)]
    both = {**arrays, es.MASKS: np.concatenate(blocks)}
    sections = {name: (x.nbytes, np.split(x, [3])) for name, x in sorted(both.items())}
    state = es.joined(es.write_record(COMMON, BUCKETS, 1, sections))
    assert torch.equal(state, es.compose(COMMON, BUCKETS, 1, example(BUCKETS, residual)))

    record = es.Record(state)
    assert (record.common, record.rank, record.slots, record.has_mean) == (COMMON, 1, 2, False)
    for name, values in arrays.items():
        assert np.array_equal(record.values(name, 5, 90), values[5:95])
    assert np.array_equal(record.bits(1, 61, 200), masks[1][61:261])
    assert record.room_for_flight() == 16 + len(es.IN_FLIGHT[0]) + 4 * 108
    assert (
        record.checksum()
        == es.EngineState(state, scape.saved_state.parse_state(state), []).checksum()
    )

    mean = np.arange(108, dtype=np.float32)
    averaged = es.Record(record.with_mean(mean))
    assert averaged.has_mean and np.array_equal(averaged.values(es.MEAN, 0, 108), mean)
    assert np.array_equal(averaged.bits(1, 3, 60), masks[1][67:127])
    state[-20] += 1
    with pytest.raises(ValueError, match="checksum"):
        es.Record(state)


def test_helpers_of_states_and_parameters():
    words = np.array([0, ~np.float32(3).view(np.uint32)], np.uint32)
    assert es.scaled_words(words, 2).tolist() == [0, ~np.float32(6).view(np.uint32)]
    assert scape.state_layout.holding([(1, 2, 5), (0, 0, 4)], [0, 10]) == [(0, 4, 3), (12, 15, 0)]
    layer = type("Conv1D", (torch.nn.Linear,), {})(8, 16)
    parameters = [scape.parameters.Parameter(name, p, 0) for name, p in layer.named_parameters()]
    assert [p.columns() for p in parameters] == [8, 0]
    assert scape.parameters.stored_transposed(layer, parameters) == ["weight"]


def replica_members():
    scape.communicator.complete(dist.all_reduce, total := torch.ones(1), group=None, on=CPU)
    assert total == 2
    model = mlp()
    optimizer = ours(model, {"damping": 8, "delay": 1})
    train(model, optimizer, 2)
    optimizer.deliver()
    own = optimizer._replica
    assert isinstance(own, scape.sync.Replica)
    with no_warning():
        own.warn_of_replaced_weights()
    (watch,) = own.watches
    watch.has_dropped |= True
    with one_warning("the weights were replaced"):
        own.warn_of_replaced_weights()

    common = own.parameter_sets[0].parameters, own.local, own.replicas, own.parts, own.audit
    old = scape.sync.Replica(*common, 1, None, 0, own.groups.private, 1.0, False, own.groups.tail)
    assert old.delay is not None and old.wish() == []
    old.note_regrouped(PrivateParts(own.parts, CPU))
    assert old.regrouped and old.wish() == [False]
    control = scape.control.Control([True], [True], (0, 0), [], CPU, wish=[True])
    old.note_agreement(control=control)
    assert old.change.tolist() == control.wish.tolist() == [1]


def test_a_replica_has_its_released_members(ranks):
    ranks(2, replica_members)
