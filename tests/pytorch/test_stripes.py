# SPDX-License-Identifier: Apache-2.0
"""Long messages on several gloo connections: how many there are, what arrives, and failures."""

import ctypes
import gc
import os
import socket
import struct
import time
from datetime import timedelta
from functools import partial
from unittest import mock

import long_link
import pytest
import reference
import regrouping
import torch
import torch.distributed as dist
from regrouping import Member, fails
from scape._comm.communicator import Communicator
from scape._comm.host import mailbox, priming, sockets
from scape._comm.host.mailbox import mailbox_of
from scape._comm.transport import HOST
from scape._core import LONG_ROUND_TRIP
from scape._torch import c10d

RECOMMENDED = {"recipe": "recommended", "ramp_steps": 2, "max_grad_norm": 1.0, "transport": "host"}
UNDELAYED = {**reference.SPARSE, "overlap_backward": True, "buckets": 2, "transport": "host"}
SO_ATTACH_FILTER = 26


def connections_of(optimizer):
    return mailbox_of(optimizer._replica.comm.group).connections


def same_bits(options):
    weights = []
    for connections in 1, 3:
        if connections > 1:
            long_link.spread_messages(connections * (dist.get_world_size() - 1))
        model = reference.mlp()
        optimizer = reference.ours(model, options, process_group=dist.new_group())
        reference.train(model, optimizer, 6)
        optimizer.deliver()
        assert connections_of(optimizer) == connections
        weights.append((reference.flat(model), optimizer))  # The next one needs groups of its own.
    assert torch.equal(weights[0][0], weights[1][0])
    dist.barrier()


@pytest.mark.parametrize("options", [RECOMMENDED, UNDELAYED], ids=["recommended", "undelayed"])
def test_stripes_keep_the_weights_bits(ranks, options):
    ranks(3, same_bits, options)


def threads():
    return len(os.listdir("/proc/self/task"))


def chosen(rate, round_trip, window):
    """Times exchanges by a model of the link, in which only rank 1 sees the limits. More links are
    in tests/comm/test_link.cpp."""
    long_link.pretend_far(round_trip)
    if round_trip < LONG_ROUND_TRIP:
        mailbox.NEAR_SECONDS, priming._is_remote = 60, bool
    comm = Communicator(group := dist.new_group(), HOST)
    comm.connect(pairwise=True)
    box, peers = mailbox_of(group), comm.size - 1
    before, threads_before = set(sockets.connections()), threads()
    clock = [0.0]

    def exchange(_self, _send, counts, *_):
        achieved = min(rate / 8, box.connections * peers * window / round_trip)
        clock[0] += (round_trip / 2 + sum(counts) / achieved) * (comm.rank == 1)
        return bool

    priming.time = mock.Mock(monotonic=lambda: clock[0])
    with mock.patch.object(Communicator, "exchange", exchange):
        priming.prime(group, HOST, 10**9)
    dist.barrier()
    new = [each for ends, each in sockets.connections().items() if ends not in before]
    assert len(new) == peers * box.connections * (box.connections > 1) <= 64
    assert all(each.state.keepalive for each in new) and threads() <= threads_before + 6

    # A regroup does not measure again.
    Communicator(second := dist.new_group(), HOST).connect(pairwise=True)
    with mock.patch.object(Communicator, "exchange", None):
        priming.prime(second, HOST, 10**9, warms_up=False)
    assert mailbox_of(second).connections == box.connections
    dist.barrier()
    return box.connections


@pytest.mark.gloo_only
@pytest.mark.parametrize(
    ("count", "link", "expected"),
    [
        (2, (1e8, 0.1, 3e6), 1),  # 3 get a trial, and are closed again
        (2, (2.5e10, 1e-4, 62500), 9),  # a short link between hosts
        (4, (1e10, 0.1, 3e6), 9),
    ],
)
def test_all_ranks_keep_as_many_connections_as_the_link_needs(ranks, count, link, expected):
    assert ranks(count, chosen, *link) == [expected] * count


def cannot_open():
    long_link.spread_messages()
    if dist.get_rank() == 1:
        c10d.new_gloo_for_sends = mock.Mock(side_effect=RuntimeError("Too many open files"))
    model = reference.mlp()
    optimizer = reference.ours(model, RECOMMENDED)
    reference.train(model, optimizer, 4)
    optimizer.deliver()
    assert connections_of(optimizer) == 1 and reference.equal_on_all_ranks(model)


@pytest.mark.gloo_only
def test_a_rank_that_cannot_open_more_leaves_all_with_one_connection(ranks):
    ranks(2, cannot_open)


def busy_further_connection(member):
    """Returns a socket of the last further backend, and finds it by a message to each peer."""
    backend = mailbox_of(member.optimizer._replica.comm.group).further[-1]
    member.moments()
    before = sockets.connections()
    peers = [peer for peer in range(backend.size()) if peer != backend.rank()]
    posts = backend.recv, backend.send
    for work in [post([torch.zeros(12345)], peer, 0) for post in posts for peer in peers]:
        work.wait()
    for ends, each in sockets.connections().items():
        if each.state.written - before.get(ends, each).state.written >= 4 * 12345:
            return socket.socket(fileno=os.dup(each.handle.descriptor))
    raise AssertionError("no connection has carried the message")


def drop_all_packets(connection):
    program = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))  # BPF: return 0
    filters = struct.pack("HP", 1, ctypes.addressof(program))
    connection.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, filters)


def one_connection_fails(how):
    long_link.spread_messages()
    member, everyone = Member(RECOMMENDED), [0, 1, 2]
    member.regroup(everyone)
    member.train(4)
    assert connections_of(member.optimizer) == 2
    with busy_further_connection(member) as connection:
        dist.barrier()
        if member.replica == 1 and how == "cut":
            connection.shutdown(socket.SHUT_RDWR)
        elif member.replica == 1:
            drop_all_packets(connection)
    if how == "stalled":  # Only the timeout ends a wait on that connection.
        member.optimizer._replica.set_timeout(timedelta(seconds=3))
    start = time.monotonic()
    assert fails(partial(member.train, 4))
    assert time.monotonic() - start < regrouping.TIMEOUT.total_seconds() / 2
    before = member.moments()
    assert member.regroup(everyone).lost == []
    member.compare(everyone, before)
    member.train(3)
    member.optimizer.deliver()
    member.compare(everyone)
    assert connections_of(member.optimizer) == 2


@pytest.mark.parametrize("how", ["cut", "stalled"])
def test_one_failed_connection_fails_all_ranks_which_then_regroup(ranks, how):
    if how == "stalled" and not hasattr(dist, "set_timeout"):
        pytest.skip("this torch cannot shorten a group's timeout")
    ranks(3, one_connection_fails, how)


def regroups():
    long_link.spread_messages()
    member, counts = Member(RECOMMENDED), []
    for _ in range(4):
        member.regroup([0, 1])
        member.train(1)
        member.optimizer.deliver()
        gc.collect()
        dist.barrier()
        counts.append(len(os.listdir("/proc/self/fd")))
    assert connections_of(member.optimizer) == 4 and counts[-1] <= counts[1], counts


@pytest.mark.gloo_only
def test_regroups_leave_no_connection_behind(ranks):
    ranks(2, regroups)
