# SPDX-License-Identifier: Apache-2.0
"""Where scape's gloo groups listen, on hosts whose names resolve to loopback."""

import os
from unittest import mock

import emulated_hosts
import long_link
import pytest
import torch.distributed as dist
from emulated_hosts import address
from forking import on_ranks
from reference import equal_on_all_ranks, mlp, ours, train
from scape._comm.host import sockets
from scape._comm.side_channel import SideChannel
from scape._comm.transport import HOST

RECIPE = {"recipe": "recommended", "ramp_steps": 2}
on_host = pytest.mark.gloo_only("a gloo group on a named interface stands in for NCCL's")


@pytest.fixture(scope="module")
def hosts():
    with emulated_hosts.hosts(2):
        yield


def become_host(number):
    emulated_hosts.enter(number)
    emulated_hosts.take_a_loopback_name()
    for name in "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME":
        os.environ.pop(name, None)


def connected_group():
    become_host(dist.get_rank())
    with mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME="wire"):
        return dist.new_group()


@on_host
@on_ranks(2)
def test_it_connects_where_its_process_group_has(hosts):
    group, before = connected_group(), sockets.connections()
    long_link.spread_messages()
    optimizer = ours(model := mlp(), RECIPE, process_group=group)
    train(model, optimizer, 4)
    optimizer.deliver()
    assert (_channel := SideChannel(group, HOST)).gather(dist.get_rank()) == [0, 1]
    used = [own[0] for own, peer in sockets.connections().keys() - before]
    assert len(used) > 4 and {*used} == {address(dist.get_rank())}
    assert equal_on_all_ranks(model) and "GLOO_SOCKET_IFNAME" not in os.environ


def cannot_connect(name):
    group = connected_group()
    if dist.get_rank() == 1:
        emulated_hosts.ip(1, "link add spare up type bridge")
        emulated_hosts.ip(1, "addr add 10.89.0.2/24 dev spare")
        os.environ["GLOO_SOCKET_IFNAME"] = name
    try:
        ours(mlp(), RECIPE, process_group=group)
    finally:
        if dist.get_rank() == 1:
            emulated_hosts.ip(1, "link del spare")


@on_host
@pytest.mark.parametrize(
    ("name", "text"),
    [
        (
            "spare",
            "ConnectionError: scape: rank 0 (127.0.1.1) cannot reach rank 1 (127.0.1.1) "
            "at 10.89.0.2",
        ),
        ("lo", "ConnectionError: scape: rank 1 (127.0.1.1) has only the loopback address"),
        ("typo0", "RuntimeError: scape, rank 1 (127.0.1.1): GLOO_SOCKET_IFNAME is 'typo0'"),
    ],
    ids=["unreachable", "loopback", "missing"],
)
def test_all_ranks_name_the_address_that_fails(hosts, ranks, name, text):
    first, second = ranks(2, cannot_connect, name, may_fail=True)
    assert first == second and first.startswith(text)
