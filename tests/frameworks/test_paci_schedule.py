# SPDX-License-Identifier: Apache-2.0
"""The order of PACI's transfers and what the example refuses, without processes."""

from __future__ import annotations

import itertools
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

sys.path.append(str(Path(__file__).parents[2] / "examples" / "pytorch" / "paci"))

import paci_schedule  # noqa: E402
import train_llama  # noqa: E402
from llama_stage import LlamaStage, untie  # noqa: E402
from paci_schedule import SchedulePACI  # noqa: E402

BATCH = torch.zeros(2), None


class FakeStage(SimpleNamespace):
    """An operation is (peer, whether it sends)."""

    def __init__(self, index, count, **changes):
        place = {"stage_index": index, "is_first": index == 0, "is_last": index == count - 1}
        rest = {"device": "cpu", "p2p_per_edge": False, "submod": torch.nn.Identity()}
        super().__init__(**{"num_stages": count, "group_size": count, **place, **rest, **changes})

    def link(self, direction, sends):
        peer = self.stage_index + direction
        return [(peer, sends)] if 0 <= peer < self.num_stages else []

    def get_fwd_recv_ops(self, _):
        return self.link(-1, False)

    def get_fwd_send_ops(self, _):
        return self.link(1, True)

    def get_bwd_recv_ops(self, _):
        return self.link(1, False)

    def get_bwd_send_ops(self, _):
        return self.link(-1, True)

    def ignore(self, *_, **__):
        pass

    forward_one_chunk = backward_one_chunk = release_fwd_send_outputs = ignore


@pytest.fixture
def issued(monkeypatch):
    """The batches of operations that schedules issue."""
    batches = []
    monkeypatch.setattr(paci_schedule, "ScheduleGPipe", Mock())
    monkeypatch.setattr(torch.distributed, "batch_isend_irecv", lambda b: batches.append(b) or [])
    return batches


def fake_schedule(index=0, count=2, window=2, **changes):
    return SchedulePACI(FakeStage(index, count, **changes), window, lambda *_: torch.ones(()))


def run_unbuffered(queues):
    """Removes a batch only when its mirror image is next on the peer, and a step only when it is
    next on both replicas of the stage. `queues` has the operations of each (replica, stage)."""
    while any(queues.values()):
        before = sum(map(len, queues.values()))
        for (replica, stage), queue in queues.items():
            if not queue:
                continue
            if queue[0] == "step":
                other, mirror = queues[1 - replica, stage], "step"
            else:
                (peer,) = {peer for peer, _ in queue[0]}
                other = queues[replica, peer]
                mirror = [(stage, not sends) for _, sends in reversed(queue[0])]
            if other[:1] == [mirror]:
                del queue[0], other[0]
        assert sum(map(len, queues.values())) < before, f"deadlock: {queues}"


def test_the_order_needs_no_buffering(issued):
    for count, window, steps in itertools.product(range(1, 9), (1, 2, 3, 8), (1, 2, 5)):
        queues = {}
        for index in range(count):
            issued.clear()
            schedule = fake_schedule(index, count, window)
            for _ in schedule.windows(itertools.repeat(BATCH), steps):
                issued.append("step")
            neighbours = (index > 0) + (index < count - 1)
            assert issued.count("step") == steps
            assert sum(len(b) for b in issued if b != "step") == 2 * neighbours * steps * window
            assert schedule.max_drift <= schedule.drift_bound
            queues[0, index], queues[1, index] = list(issued), list(issued)
        run_unbuffered(queues)


def test_the_check_of_the_order_finds_a_deadlock():
    with pytest.raises(AssertionError, match="deadlock"):
        run_unbuffered({(0, 0): [[(1, True)], [(1, False)]], (0, 1): [[(0, True)], [(0, False)]]})


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"window": 0}, "window is 0"),
        ({"group_size": 1}, "one rank per stage"),
        ({"p2p_per_edge": True}, "pipeline_per_edge_p2p"),
        ({"submod": Mock(modules=lambda: [Mock(paci_schedule.FSDPModule)])}, "no DDP or FSDP"),
    ],
)
def test_unsupported_stages_are_refused(changes, message):
    with pytest.raises(ValueError, match=message):
        fake_schedule(**changes)


def test_wrong_loops_are_refused(issued):
    schedule = fake_schedule()
    with pytest.raises(ValueError, match="steps is 0"):
        schedule.windows([], 0)
    with torch.no_grad(), pytest.raises(RuntimeError, match="no_grad"):
        schedule.windows([], 1)
    with torch.autocast("cpu"), pytest.raises(RuntimeError, match="autocast around"):
        schedule.windows([], 1)
    assert not issued
    next(schedule.windows([BATCH] * 4, 2))
    with pytest.raises(RuntimeError, match="has not ended"):
        schedule.windows([BATCH] * 4, 2)
    with pytest.raises(ValueError, match="fewer than"):
        list(fake_schedule().windows([BATCH] * 3, 2))
    with pytest.raises(ValueError, match="the first had"):
        list(fake_schedule().windows([BATCH, (torch.zeros(1), None)], 1))


def tiny_llama(**changes):
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=16, num_hidden_layers=5, **sizes, **changes))


@pytest.mark.parametrize("attention", ["sdpa", "eager"])
@pytest.mark.parametrize("count", [1, 3])
def test_the_stages_together_are_the_llama(count, attention):
    whole, x = tiny_llama(attn_implementation=attention), torch.arange(12).view(2, 6)
    stages = [LlamaStage(tiny_llama(attn_implementation=attention), i, count) for i in range(count)]
    assert [name for stage in stages for name in stage.state_dict()] == [*whole.state_dict()]
    assert torch.equal(torch.nn.Sequential(*stages)(x), whole(x).logits)


def test_wrong_cuts_are_refused():
    llama = tiny_llama(tie_word_embeddings=True)
    with pytest.raises(TypeError, match="got LlamaModel"):
        LlamaStage(llama.model, 0, 2)
    with pytest.raises(ValueError, match="no stage 0 of 6"):
        LlamaStage(llama, 0, 6)
    with pytest.raises(ValueError, match="tied"):
        LlamaStage(llama, 0, 2)
    untie(llama)
    assert torch.equal(llama.lm_head.weight, llama.model.embed_tokens.weight)
    LlamaStage(llama, 0, 2)
    with pytest.raises(ValueError, match="already"):
        LlamaStage(llama, 1, 2)


@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--save-every=5", "needs --out"),
        ("--resume=missing", "not a complete checkpoint"),
        ("--text=missing", "there is no missing"),
        ("--window=0", "not positive"),
    ],
)
def test_wrong_flags_are_refused(flag, message, capsys):
    with pytest.raises(SystemExit):
        train_llama.parse([flag])
    assert message in capsys.readouterr().err
