# SPDX-License-Identifier: Apache-2.0
"""A status page in another wording does not pass for one without an earlier run."""

from http.client import HTTPResponse
from types import SimpleNamespace
from unittest import mock

from fleet import Lighthouse, fork
from scape._comm.host.trust import Secret
from scape.integrations.torchft import _lighthouse, _lookout
from scape.integrations.torchft._report import Report


def read_back(address):
    calls, own = _lighthouse.Lighthouse(address, Secret(), 60), Report("1f-2e@fe80::1%eth0")
    _lookout.RETURN_SECONDS, _lookout.log = 0, mock.Mock()
    calls.round(own)
    assert not _lookout.Lookout(calls, 600).must_wait([own])
    calls.note_group(SimpleNamespace(key="key", step=7, beacons=["127.0.0.1,1,2"]))
    assert calls.notes().step == 7

    def reworded(response, size, read=HTTPResponse.read):
        return read(response, size).replace(b": seen ", b": last heard ")

    with mock.patch.object(HTTPResponse, "read", reworded):
        assert calls.notes() is None
        assert _lookout.Lookout(calls, 600).must_wait([own])
    assert "does not list heartbeats" in _lookout.log.warning.call_args.args[1]


def test_a_page_counts_only_with_the_own_heartbeat():
    with Lighthouse() as lighthouse:
        # The client starts threads, and later tests fork this process.
        (reader := fork.Process(target=read_back, args=(lighthouse.address,))).start()
        reader.join()
    assert reader.exitcode == 0
