# SPDX-License-Identifier: Apache-2.0
"""Replicas on emulated hosts, whose links fail without closing any connection."""

import time

import namespaces
import pytest
from fleet import Fleet, train

TIMEOUT = 8

pytestmark = pytest.mark.slow


def on_own_host(replica, log, **arguments):
    namespaces.enter(replica.number)
    train(replica, log, **arguments)


def test_links_are_cut_and_mended(tmp_path):
    with namespaces.hosts(3) as lighthouse, Fleet(lighthouse, tmp_path) as fleet:
        a, b, c = (fleet.start(script=on_own_host, timeout=TIMEOUT, width=4096) for _ in range(3))
        fleet.together(a, b, c)

        def expect_only_the_others():
            fleet.together(b, c)
            since = time.monotonic()
            fleet.together(b, c, steps=10)
            assert a.events("step")[-1].time < since

        for outage in namespaces.cut_off(0), namespaces.without_routes(0, [1, 2]):
            with outage:
                expect_only_the_others()
            fleet.together(a, b, c)
