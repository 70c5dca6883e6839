# SPDX-License-Identifier: Apache-2.0
"""The snapshots of a Membership's `state`, and how they travel. No Lighthouse takes part."""

from collections import Counter, OrderedDict, defaultdict, deque
from fractions import Fraction
from unittest import mock

import machine
import numpy as np
import pytest
import scape
import torch
import torch.distributed as dist
from fleet import loss_of, network, weights_of
from forking import on_ranks
from scape import _frameworks
from scape.integrations.torchft._copies import Copy
from scape.integrations.torchft._history import History
from scape.integrations.torchft._objects import StateObjects
from torch.distributed.checkpoint import CheckpointException
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

on_host = pytest.mark.gloo_only("does not depend on the device")


class Box:
    def __init__(self, value=None):
        self.value = value

    def state_dict(self):
        return self.value

    def load_state_dict(self, value):
        self.value = value


class Everything:
    """One object for all, as torch's recipe for checkpoints has."""

    def __init__(self, **options):
        self.model = model = network().to(machine.device())
        self.optimizer = scape.SparseAdamW(model.parameters(), model=model, ramp_steps=0, **options)
        self.scaler = torch.amp.GradScaler(machine.device().type, 4.0)
        self.count = torch.zeros(1000, device=machine.device())

    def state_dict(self):
        return *get_state_dict(self.model, self.optimizer), self.scaler.state_dict(), self.count

    def load_state_dict(self, state):
        both = {"model_state_dict": state[0], "optim_state_dict": state[1]}
        set_state_dict(self.model, self.optimizer, **both)
        self.scaler.load_state_dict(state[2])
        self.count = state[3]

    def step(self):
        self.scaler.scale(loss_of(self.model, 0)).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()
        self.count += 1

    def counts(self):
        tracker = self.scaler.state_dict()["_growth_tracker"]
        return {_frameworks.calls(self.optimizer), int(self.count[0]), tracker}


def change(history, optimizer, failed):
    history.before_change(None, failed)
    _frameworks.regroup(optimizer, None, script=history.transfer())
    history.load()


def received(theirs, own, allow_pickle=False):
    optimizer, box = Everything().optimizer, Box(own)
    sent = [
        state.copy(None).pack() for state in StateObjects(optimizer, [Box(theirs)], True).read()
    ]
    StateObjects(optimizer, [box], allow_pickle).load([*map(Copy.unpack, sent)])
    return box.value


@on_host
@on_ranks(1)
def test_nothing_is_unpickled_unasked():
    data = [
        *(None, True, 2**80, float("-inf"), "é", b"", b"\xff", (1, [2]), {3}, {(1, 2): 3}),
        *(Counter("aab"), OrderedDict(a=1), defaultdict(list, a=[1]), deque([1], 5)),
        *(np.float64(0.1), np.arange(6).reshape(2, 3).T, np.zeros(0), torch.Size([2]), torch.half),
        *(torch.ones(2, 3).bfloat16().t(), torch.nn.Parameter(torch.ones(())), torch.ones(0)),
    ]
    with mock.patch("torch.load", wraps=torch.load) as load:
        assert repr(received(data, None)) == repr(data)
        with pytest.raises(ValueError, match=r"state\[0\] \(Box\).*theirs needs pickle"):
            received(Fraction(1, 3), 0.5)
        with pytest.raises(TypeError, match=r"the Fraction in state\[0\] \(Box\) needs pickle"):
            received([Fraction(1, 3)], [Fraction(0)])
    assert all(call.kwargs["weights_only"] for call in load.call_args_list)
    assert received([Fraction(1, 3)], [Fraction(0)], allow_pickle=True) == [Fraction(1, 3)]


@on_ranks(1)
def test_a_snapshot_neither_waits_nor_allocates_nor_copies_weights():
    script, addresses = Everything(delay=1), []
    history = History(script.optimizer, [script])
    for _ in range(4):
        script.step()
        with mock.patch.object(torch.Tensor, "item", side_effect=AssertionError("it waits")):
            history.before_step(None)
        held = [t for each in history._snapshots for copy in each.copies for t in copy.tensors]
        addresses.append({tensor.data_ptr() for tensor in held})
    assert addresses[1] == addresses[2] == addresses[3]
    assert sum(tensor.numel() for tensor in held) == 2 * (script.count.numel() + 2)
    script.optimizer.deliver()


@on_host
@on_ranks(1)
def test_an_update_is_applied_once_also_through_a_checkpoint():
    script = Everything()
    history = History(optimizer := script.optimizer, [script])
    change(history, optimizer, failed=False)
    script.step()
    weights = weights_of(script.model)
    for _ in range(2):
        change(history, optimizer, failed=True)
        assert script.counts() == {0}
        saved = optimizer.state_dict()
        script.step()
        assert script.counts() == {1} and torch.equal(weights, weights_of(script.model))
    change(history, optimizer, failed=True)
    assert script.counts() == {1}

    resumed = Everything()
    resumed.model.load_state_dict(script.model.state_dict())
    resumed.optimizer.load_state_dict(saved)
    resumed.step(), resumed.step(), script.step()
    assert resumed.counts() == {2}
    assert torch.equal(weights_of(resumed.model), weights_of(script.model))


@on_host
@on_ranks(1)
def test_only_what_will_run_again_is_taken_back():
    script = Everything()
    history = History(optimizer := script.optimizer, [box := Box(0)])
    change(history, optimizer, failed=False)
    for _ in range(2):  # micro-batches, whose gradients a change drops
        history.before_step(None), history.note_attempt()
        box.value += 1
    change(history, optimizer, failed=True)
    assert box.value == 0
    for event in history.note_loop_ended, lambda: optimizer.load_state_dict(optimizer.state_dict()):
        event()
        box.value = kept = box.value + 1
        change(history, optimizer, failed=True)
        assert box.value == kept


def leader_is_lost_in_a_change():
    rank = dist.get_rank()
    alone = [dist.new_group([r]) for r in range(2)][rank]
    script = Everything(process_group=alone)
    history = History(optimizer := script.optimizer, [script])
    for _ in range(3 * (rank == 0)):
        script.step()
    history.before_change(None, failed=False)
    for group in None, alone:
        _frameworks.regroup(optimizer, group, script=history.transfer())
    history.load()
    return script.counts()


@on_host
def test_who_has_got_the_weights_has_their_state(ranks):
    assert ranks(2, leader_is_lost_in_a_change) == [{3}, {3}]


def test_a_full_disk_is_no_lost_peer():
    for cause, is_lost in (OSError("full"), False), (scape.PeerError("gone"), True):
        error = CheckpointException("write", {0: (cause, None)})
        assert _frameworks.has_script_lost_peer(error, None) == is_lost
