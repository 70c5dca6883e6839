# SPDX-License-Identifier: Apache-2.0
"""The constructor sends only the tensors that differ between the ranks."""

from unittest import mock

import machine
import scape
import torch
import torch.distributed as dist
from scape._comm import hashes
from scape._comm.communicator import Communicator

LENGTH = 1 << 13


def start():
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


def test_only_unequal_weights_travel_frozen_or_not(ranks):
    ranks(3, start)


def test_hashes_tell_similar_tensors_apart(monkeypatch):
    monkeypatch.setattr(hashes, "HOST_BYTES", 64)
    x, cpu = torch.arange(64.0), torch.device("cpu")
    similar = [x, -x, x.roll(2), x.roll(16), x.flip(0), x * 0, x * -0.0]
    similar += [x.view(torch.int32) ^ (x == i).int() << bit for i in range(64) for bit in (0, 31)]
    assert len(set(hashes.hashes_of(similar, cpu))) == len(similar)
    for dtype in torch.bool, torch.bfloat16, torch.float8_e5m2, torch.complex128:
        y = x[:63].view(7, 9).to(dtype).t()
        a, b, c = hashes.hashes_of([y, y.contiguous(), y[0, 0]], cpu)
        assert a == b != c
