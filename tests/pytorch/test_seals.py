# SPDX-License-Identifier: Apache-2.0
"""The seals of the package's own messages, and the order of NCCL's starts and aborts."""

import threading
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from scape._comm import connections
from scape._comm.seals import FOLD_WORDS, Sealed

CPU, GPU = torch.device("cpu"), torch.device("cuda")


def sealed(size, number=1):
    message = Sealed(2, size, number, CPU)
    message.payloads.random_(generator=torch.Generator().manual_seed(0))
    message.seal(0)
    message.seal(1)
    return message


@pytest.mark.parametrize("size", [0, 1, 8, 100, 8 * FOLD_WORDS, 24 * FOLD_WORDS, 30_001])
def test_a_changed_stale_or_missing_message_breaks_its_seal(size):
    message = sealed(size)
    rows, good = message.rows, message.rows.clone()
    for at in *range(0, rows.shape[1], 1 + size // 100), size - 1, -1:
        assert message.is_intact()
        rows[1, at] ^= 128
        assert not message.is_intact(), at
        rows.copy_(good)
    for other in good[0], sealed(size, number=2).rows[1], 0:
        rows[1] = other
        assert not message.is_intact()


def test_an_abort_waits_for_a_start_and_none_follows(monkeypatch):
    monkeypatch.setattr(connections, "START_SECONDS", 60)
    backend = connections.backend_of(group := mock.Mock(), GPU)
    aborting = threading.Thread(target=connections.disconnect, args=[backend])
    with connections.starting(group, GPU):
        aborting.start()
        aborting.join(0.2)
        backend.abort.assert_not_called()
    aborting.join()
    connections.disconnect(backend)
    backend.abort.assert_called_once()
    with pytest.raises(dist.DistNetworkError, match="aborted"), connections.starting(group, GPU):
        pass


def test_an_abort_ends_a_start_that_waits_for_a_peer(monkeypatch):
    monkeypatch.setattr(connections, "START_SECONDS", 0.01)
    backend = connections.backend_of(group := mock.Mock(), GPU)
    with connections.starting(group, GPU):
        (aborting := threading.Thread(target=connections.disconnect, args=[backend])).start()
        aborting.join(60)
        backend.abort.assert_called_once()
