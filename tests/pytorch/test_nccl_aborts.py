# SPDX-License-Identifier: Apache-2.0
"""Aborts during a blocked start, on a mock of NCCL whose calls may fail."""

import threading
from unittest import mock

import pytest
from scape._comm import connections

CALLS = "ncclGroupStart", "ncclCommRevoke", "ncclGroupEnd"


@pytest.mark.parametrize("failing", [None, *CALLS])
def test_a_failed_call_is_logged_and_the_abort_goes_on(failing, monkeypatch, caplog):
    nccl, backends = mock.Mock(), [mock.Mock(), mock.Mock()]
    nccl.ncclGetErrorString.return_value = b"invalid usage"
    for name in CALLS:
        getattr(nccl, name).return_value = 5 * (name == failing)
    monkeypatch.setattr(connections, "_nccl", lambda: nccl)
    monkeypatch.setattr(connections, "START_SECONDS", 0.01)
    monkeypatch.setattr(connections, "REVOKE_SECONDS", 0.01)
    monkeypatch.setattr(connections.c10d, "is_nccl2", lambda kind: True)
    monkeypatch.setattr(connections.c10d, "nccl_communicator", lambda backend: 1)
    with connections._access_to(backends[0]).starting:
        aborting = threading.Thread(target=connections.abort_together, args=[backends])
        aborting.start()
        aborting.join()
    assert [backend.abort.call_count for backend in backends] == [1, 1]
    assert nccl.ncclCommRevoke.call_count == 2
    assert nccl.ncclGroupEnd.call_count == (0 if failing == "ncclGroupStart" else 2)
    for name in CALLS:
        assert (f"{name} has failed (invalid usage)" in caplog.text) == (name == failing)
    assert ("still connecting" in caplog.text) == (failing != "ncclCommRevoke")
