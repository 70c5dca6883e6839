# SPDX-License-Identifier: Apache-2.0
"""Counts the one-way trips that a step over gloo waits for, as its longest chain of messages."""

import itertools
import time
from collections import Counter, deque
from types import SimpleNamespace
from unittest import mock

import long_link
import pytest
import scape
import torch
import torch.distributed as dist
from collective_log import logged
from forking import on_ranks
from reference import step_on
from scape._comm import communicator
from scape._comm.host import mailbox
from torch import nn

pytestmark = pytest.mark.gloo_only("NCCL has no mailbox")

BUCKETED = {"overlap_backward": True}, {"residual_dtype": "bfloat16"}
KINDS = [{"buckets": None}, *({**kind, "buckets": count} for kind in BUCKETED for count in (1, 8))]
CASES = [{**kind, "max_grad_norm": norm} for kind in KINDS for norm in (1.0, None)]


class Recorder:
    """Stands before gloo, and notes when each message is posted, sent and waited for."""

    def __init__(self, backend, name, events):
        self._backend, self._name, self._events = backend, name, events
        self._counts, self.options = Counter(), backend.options

    def __getattr__(self, name):
        return getattr(self._backend, name)

    def send(self, tensors, peer, tag):
        return self._note(
            "send", dist.get_rank(), peer, tag, self._backend.send(tensors, peer, tag)
        )

    def recv(self, tensors, peer, tag):
        return self._note(
            "recv", peer, dist.get_rank(), tag, self._backend.recv(tensors, peer, tag)
        )

    def _note(self, what, source, target, tag, work):
        link = self._name, source, target, tag
        self._counts[link] += 1
        message = *link, self._counts[link]
        self._events.append((what, message))

        def wait(timeout):
            self._events.append((f"wait {what}", message))
            work.wait(timeout)

        return SimpleNamespace(wait=wait)


def replay(logs):
    """The time of each mark, if a trip takes 1 and computing nothing. A message leaves once it is
    sent and the receiver's notice has arrived."""
    logs, clocks, times, marks = [*map(deque, logs)], [0] * len(logs), {}, Counter()
    while left := sum(map(len, logs)):
        for rank, log in enumerate(logs):
            while log:
                what, key = log[0]
                if what.startswith("wait"):
                    if ("send", key) not in times or ("recv", key) not in times:
                        break
                    leaves = max(times["send", key], times["recv", key] + 1)
                    clocks[rank] = max(clocks[rank], leaves + (what == "wait recv"))
                elif what == "mark":
                    marks[key] = max(marks[key], clocks[rank])
                times[log.popleft()] = clocks[rank]
        assert sum(map(len, logs)) < left
    return marks


def layers(count):
    return nn.Sequential(*(nn.Linear(128, 128, bias=False) for _ in range(count)))


def record_steps():
    events, names = [], itertools.count()
    make, wait = mailbox.Mailbox.__init__, mailbox.Transfer.wait
    mailbox.Mailbox.__init__ = lambda self, backend, *rest: make(
        self, Recorder(backend, next(names), events), *rest
    )
    mailbox.Transfer.is_completed = lambda _: False  # as on a long link
    mailbox.NEAR_SECONDS = 0
    torch.manual_seed(dist.get_rank())
    for case, options in enumerate(CASES):
        # Without buckets, values travel beside the flags once those have been slow.
        pause = 0 if options["buckets"] else 0.005
        mailbox.Transfer.wait = lambda self, pause=pause: (time.sleep(pause), wait(self))
        model = layers(8)
        optimizer = scape.SparseAdamW(model.parameters(), ramp_steps=0, model=model, **options)
        with logged() as calls:
            for step in range(12):
                step_on(model(torch.randn(4, 128)).square().sum(), optimizer)
                optimizer._replica.settle()
                events.append(("mark", (case, step)))
        assert all("posted" in call.arguments for call in calls)
    return events


@pytest.mark.parametrize("count", [2, pytest.param(4, marks=pytest.mark.slow)])
def test_a_step_takes_4_one_way_trips_and_3_without_clipping(ranks, count):
    """One of them is the mask's, which a forward pass would hide."""
    marks = replay(ranks(count, record_steps))
    for case, options in enumerate(CASES):
        audited, *steady = (marks[case, step] - marks[case, step - 1] for step in range(8, 12))
        assert 2 <= max(steady) <= (4 if options["max_grad_norm"] else 3), options
        assert audited <= max(steady) + 1, options


def record_delayed_steps(is_long, overlaps):
    """A long message is striped. Its slots are as large, in proportion, as at real sizes."""
    events, names = [], itertools.count()
    make, spread = mailbox.Mailbox.__init__, mailbox.Mailbox.spread
    mailbox.Mailbox.__init__ = lambda self, backend, *rest: make(
        self, Recorder(backend, next(names), events), *rest
    )
    mailbox.Mailbox.spread = lambda self, backends, stripe_bytes, _: spread(
        self, [Recorder(each, next(names), events) for each in backends], stripe_bytes, 1 << 20
    )
    mailbox.NEAR_SECONDS = 0
    if is_long:
        long_link.spread_messages(2 * (dist.get_world_size() - 1), stripe_bytes=128)
    model = layers(8)
    options = {"recipe": "recommended", "ramp_steps": 0, "max_grad_norm": 1.0}
    options["overlap_backward"] = overlaps
    optimizer = scape.SparseAdamW(model.parameters(), model=model, **options)
    assert mailbox.mailbox_of(optimizer._replica.comm.group).connections == 1 + is_long
    for step in range(8):
        step_on(model(torch.randn(4, 128)).square().sum(), optimizer)
        optimizer._replica.join()
        events.append(("mark", step))
    optimizer.deliver()
    dist.barrier()
    return events


@pytest.mark.parametrize("is_long, overlaps", [(False, False), (False, True), (True, False)])
@pytest.mark.parametrize("count", [4, pytest.param(16, marks=pytest.mark.slow)])
def test_a_delayed_step_takes_3_one_way_trips_on_any_number_of_ranks(
    ranks, count, is_long, overlaps
):
    """Without buckets, the ranks' hyperparameters travel in a message of their own."""
    logs = ranks(count, record_delayed_steps, is_long, overlaps)
    marks = replay(logs)
    assert [marks[step] - marks[step - 1] for step in (6, 7)] == [3, 3]
    last_two = logs[1][logs[1].index(("mark", 5)) : logs[1].index(("mark", 7))]
    messages = sum(what == "send" for what, _ in last_two) / 2
    short = 3 * (count - 1) + 1 if overlaps else 4 * (count - 1)
    assert messages > short if is_long else messages == short, messages


@on_ranks(2)
def test_the_constructor_needs_no_collective_per_tensor():
    counts = []
    for depth in 5, 20:  # Both are large enough to ask, once per group, whether to prime.
        group = dist.new_group()
        model = nn.Sequential(layers(depth), *(nn.BatchNorm1d(128) for _ in range(depth)))
        with logged() as calls:
            scape.SparseAdamW(model.parameters(), ramp_steps=0, model=model, process_group=group)
        counts.append(len(calls))
    assert counts[0] == counts[1] <= 6, counts


@on_ranks(3)
def test_tensors_of_any_kind_share_broadcasts_of_bounded_size():
    def tensors(seed):
        torch.manual_seed(seed)
        shapes = (), (0,), (3,), (5, 7), (300,)
        dtypes = torch.bool, torch.bfloat16, torch.int64, torch.complex64
        return [torch.randint(3, shape).to(dtype).t() for shape in shapes for dtype in dtypes]

    own = tensors(dist.get_rank())
    with mock.patch.object(communicator, "BATCH_BYTES", 1000), logged() as calls:
        communicator.Communicator(None, torch.device("cpu")).broadcast_all(own)
    assert all(map(torch.equal, own, tensors(0)))
    assert len(calls) == 5 and all(call.arguments.get("posted", 0) <= 1000 for call in calls)
