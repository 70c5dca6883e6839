# SPDX-License-Identifier: Apache-2.0
"""The constructor and regroup() send only the weights that differ, and each once per node."""

from unittest import mock

import machine
import pytest
import scape
import socket_bytes
import torch
import torch.distributed as dist
from forking import on_ranks
from regrouping import everyone
from scape._comm import hashes, progress
from scape._comm.communicator import Communicator

LENGTH = 1 << 13


@on_ranks(3)
def test_only_unequal_weights_travel_frozen_or_not():
    torch.manual_seed(0)
    values = torch.randn(4, LENGTH).to(machine.device())
    for changed in [], [0], [1, 3]:
        model = torch.nn.ParameterList(row.clone() for row in values)
        model[2:].requires_grad_(False)
        for i in changed if dist.get_rank() == 2 else ():
            model[i].data[-1] += 1
        send = {"autospec": True, "side_effect": Communicator.broadcast_together}
        with mock.patch.object(Communicator, "broadcast_together", **send) as sent:
            scape.SparseAdamW(model.parameters(), ramp_steps=0, model=model)
        lengths = [tensor.numel() for call in sent.call_args_list for tensor in call.args[1]]
        assert lengths.count(LENGTH) == len(changed)
        assert all(map(torch.equal, model, values))


def large_model(seed):
    """Has 6 MB of trained weights and 6 MB of frozen ones, in tensors of odd lengths."""
    torch.manual_seed(seed)
    shapes = [(1 << 20) + 1, (701, 749), 3, ()] * 2
    model = torch.nn.ParameterList(torch.randn(shape).to(machine.device()) for shape in shapes)
    model[4:].requires_grad_(False)
    return model


def copies_between_nodes(width, action):
    """Returns how many copies of the model each node has sent to the others during `action`."""
    before = socket_bytes.connections()
    action()
    sent = {ends: size - before.get(ends, 0) for ends, size in socket_bytes.connections().items()}
    every = everyone(sent)
    node_of = {ends[::-1]: rank // width for rank, each in enumerate(every) for ends in each}
    copies, size = [0.0] * (len(every) // width), sum(p.nbytes for p in large_model(0))
    for rank, each in enumerate(every):
        node = rank // width
        copies[node] += sum(n for ends, n in each.items() if node_of.get(ends, node) != node) / size
    return copies


@pytest.mark.parametrize(
    ("count", "width"), [(4, 1), (4, 2), pytest.param(6, 2, marks=pytest.mark.slow)]
)
@on_ranks()
def test_unequal_first_weights_leave_each_node_at_most_once(count, width):
    model, made = large_model(dist.get_rank()), []
    options = {"model": model, "ranks_per_node": width, "transport": "host", "delay": 1}
    copies = copies_between_nodes(
        width, lambda: made.append(scape.SparseAdamW(model.parameters(), **options))
    )
    assert all(map(torch.equal, model, large_model(0)))
    assert 1 <= copies[0] < 1.05 and max(copies) < 1.05, copies


@pytest.mark.parametrize("joins", [False, True], ids=["constructor", "regroup"])
@on_ranks(4)
def test_frozen_weights_may_differ_in_their_strides(joins):
    """Only the first node has one frozen matrix transposed in memory, as after a load."""
    node, expected = dist.get_rank() // 2, large_model(0)
    model, groups = large_model(node), [dist.new_group(ranks) for ranks in ([0, 1], [2, 3])]
    if node == 0:
        model[5].data = model[5].data.t().contiguous().t()
    options = {"ranks_per_node": 2, "process_group": groups[node] if joins else None}
    optimizer = scape.SparseAdamW(model.parameters(), model=model, transport="host", **options)
    if joins:
        for _ in range(node == 0):
            sum(p.sum() for p in model).backward()
            optimizer.step()
        optimizer.regroup(dist.new_group())
    assert all(map(torch.equal, model[4:], expected[4:]))
    dist.barrier()


def newcomers_weights(width):
    node, nodes = dist.get_rank() // width, range(dist.get_world_size() // width)
    model = large_model(node)
    model[0].requires_grad_(False)
    model[1].requires_grad_(False)
    groups = [dist.new_group(range(each * width, (each + 1) * width)) for each in nodes]
    options = {"model": model, "ranks_per_node": width, "transport": "host"}
    optimizer = scape.SparseAdamW(model.parameters(), process_group=groups[node], **options)
    if node == 0:
        sum(p.sum() for p in model).backward()
        optimizer.step()
    group = dist.new_group()
    copies = copies_between_nodes(width, lambda: optimizer.regroup(group))
    assert all(p.requires_grad or torch.equal(p, q) for p, q in zip(model, large_model(0)))
    assert 1 <= copies[0] < 1.05 and max(copies) < 1.05, copies


@pytest.mark.parametrize(("count", "width"), [(3, 1), (4, 2)])
def test_frozen_weights_leave_a_node_once_for_all_newcomers(ranks, count, width):
    ranks(count, newcomers_weights, width)


def long_transfers():
    progress.SECONDS, progress.announce = 0, (lines := []).append
    model = large_model(dist.get_rank())
    scape.SparseAdamW(model.parameters(), model=model, transport="host")
    newcomers_weights(1)
    return lines


def test_long_transfers_show_their_progress(ranks):
    first, second = map("\n".join, ranks(2, long_transfers))
    assert "sending rank 0's weights: 6 MB of 6 MB at" in first and "sending" not in second
    assert "receiving weights and optimizer state: " in second
    assert "receiving frozen weights and buffers: 13 MB of 13 MB at" in second


@pytest.mark.parametrize("method", ["_hash_on_host", "_hash_on_device"])
def test_hashes_tell_similar_tensors_apart(monkeypatch, method):
    monkeypatch.setattr(hashes, "_hash_on_host", getattr(hashes, method))
    monkeypatch.setattr(hashes, "DEVICE_BYTES", 64)
    x, cpu = torch.arange(64.0), torch.device("cpu")
    similar = [x, -x, x.roll(2), x.roll(16), x.flip(0), x * 0, x * -0.0]
    similar += [x.view(torch.int32) ^ (x == i).int() << bit for i in range(64) for bit in (0, 31)]
    assert len(set(hashes.hashes_of(similar, cpu))) == len(similar)
    for dtype in torch.bool, torch.bfloat16, torch.float8_e5m2, torch.complex128:
        y = x[:63].view(7, 9).to(dtype).t()
        a, b, c = hashes.hashes_of([y, y.contiguous(), y[0, 0]], cpu)
        assert a == b != c
