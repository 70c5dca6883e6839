# SPDX-License-Identifier: Apache-2.0
"""The host transport's threads stay on the rank's GPU, and out of the trainer's graph captures."""

import multiprocessing
import threading
import time
from datetime import timedelta

import machine
import pytest
import torch
import torch.distributed as dist
from forking import need_gpus, on_ranks
from reference import batch, flat, loss, mlp, ours, train
from scape._comm import standalone
from torch import nn

pytestmark = pytest.mark.gpu_only

DELAYED = {"damping": 4, "delay": 1, "max_grad_norm": 0.1, "transport": "host"}
OVERLAPPED = {**DELAYED, "overlap_backward": True, "buckets": 2}
fork = multiprocessing.get_context("fork")


def devices_of_threads(folder):
    """Returns each thread's name and current device whenever it uses a stream or an event."""
    seen, device = set(), machine.device()

    def note(frame, event, _):
        if event == "call" and frame.f_code.co_filename == torch.cuda.streams.__file__:
            seen.add((threading.current_thread().name, torch.cuda.current_device()))

    threading.setprofile(note)
    store = dist.FileStore(str(folder / "store"))
    alone = standalone.connect(store, dist.get_rank(), 2, device, timedelta(minutes=5))
    for group in None, alone:
        model = mlp()
        optimizer = ours(model, OVERLAPPED, process_group=group)
        train(model, optimizer, 2)
        optimizer.deliver()
    return seen


def test_threads_use_the_ranks_device(ranks, tmp_path):
    need_gpus(2)
    for rank, seen in enumerate(ranks(2, devices_of_threads, tmp_path)):
        assert {"scape", "scape-courier_0"} <= {name for name, _ in seen}
        assert {device for _, device in seen} == {rank}, seen


class Calling(nn.Module):
    """Calls `action` in the forward pass that is captured."""

    def __init__(self, model, action):
        super().__init__()
        self.model, self.action = model, action

    def forward(self, x):
        if torch.cuda.is_current_stream_capturing():
            self.action()
        return self.model(x)


def graphed_callable(module):
    return torch.cuda.make_graphed_callables(module, (batch(0),))


def graph_for_inference(module):
    graph, x = torch.cuda.CUDAGraph(), batch(0)
    with torch.no_grad():
        expected = module(x)
        with torch.cuda.graph(graph):
            output = module(x)
    graph.replay()
    assert torch.equal(output, expected)
    return module


def captures_beside_a_step(capture, options, capturing):
    """Rank 1 holds its messages back until rank 0 captures, whose step then ends in the capture."""
    weights, rank = [], dist.get_rank()
    for captures in False, True:
        model = mlp()
        optimizer = ours(model, options)
        train(model, optimizer, 3)
        optimizer.deliver()
        if captures and rank == 1:
            assert capturing.wait(300)
        loss(model, 3).backward()
        optimizer.step()
        model.zero_grad()
        delay = optimizer._replica.delay

        def let_the_step_end(delay=delay):
            assert not delay.has_arrived
            capturing.set()
            while delay.worker._backlog.count:
                time.sleep(0.01)

        if captures and rank == 0:
            model = capture(Calling(model, let_the_step_end))
        train(model, optimizer, [4, 5])
        optimizer.deliver()
        weights.append(flat(model))
    assert torch.equal(*weights)


@pytest.mark.parametrize(
    ("capture", "options"),
    [
        pytest.param(graphed_callable, DELAYED, marks=pytest.mark.core),
        (graphed_callable, OVERLAPPED),
        (graph_for_inference, OVERLAPPED),
    ],
    ids=["callable", "callable with overlap", "inference with overlap"],
)
def test_a_graph_is_captured_while_a_step_is_in_flight(ranks, capture, options):
    ranks(2, captures_beside_a_step, capture, options, fork.Event())


@on_ranks(2)
def test_no_later_capture_can_get_a_stream_of_the_step():
    replica = (optimizer := ours(mlp(), DELAYED))._replica
    usual = {torch.cuda.Stream() for _ in range(64)}  # torch's pool has 32
    assert not usual & {replica.comm.via_host._stream, replica.delay.worker.stream}
    del optimizer
