# SPDX-License-Identifier: Apache-2.0
"""Whom a job admits, which links it refuses, and what closing and a lack of descriptors do."""

import contextlib
import os
import resource
import signal
import socket
import time
from datetime import timedelta
from unittest import mock

import long_link
import pytest
import scape
import torch
import torch.distributed as dist
from reference import equal_on_all_ranks, mlp, ours, train
from scape._comm import collectives, standalone
from scape._comm.host import descriptors, door, guarded_store, tcp, trust
from scape._comm.host.addresses import LOOPBACK, listen_on
from scape._comm.host.mailbox import mailbox_of
from scape._comm.host.trust import Secret
from scape._torch import c10d
from torch.utils.data import DataLoader

OURS, PATIENCE = Secret("ours", "job"), 60
RECIPE = {"recipe": "recommended", "ramp_steps": 2}
on_host = pytest.mark.gloo_only("about gloo's sockets")


def pretend_public(peer, _own, round_trip, link_refusal=trust.link_refusal):
    """Stands in for trust.link_refusal, and gives this end a public address."""
    return link_refusal(peer, "192.0.2.1", round_trip)


def test_only_loopback_goes_without_a_secret():
    Secret("", "job").expect_for("127.0.1.1")
    OURS.expect_for("10.0.0.1")
    with pytest.raises(ValueError, match=r"10\.0\.0\.1 must prove .* SCAPE_SECRET"):
        Secret("", "job").expect_for("10.0.0.1")


@pytest.fixture
def target():
    """The address of a door that gives its state to whomever it admits."""
    server = door.Door(listen_on(LOOPBACK), OURS, lambda guest: guest.sendall(b"state"))
    with contextlib.closing(server):
        yield LOOPBACK, server.port


def expect_admitted(target):
    with door.knock(target, OURS, PATIENCE) as admitted:
        assert admitted.recv(5) == b"state"


@pytest.mark.parametrize("other", [("theirs", "job"), ("ours", "other"), ("", "job")])
def test_another_secret_or_job_is_turned_away_alone(target, other):
    with pytest.raises(PermissionError, match="SCAPE_SECRET or SCAPE_JOB differs"):
        door.knock(target, Secret(*other), PATIENCE)
    expect_admitted(target)


def test_health_checks_get_nothing_and_keep_nobody_out(target, monkeypatch):
    monkeypatch.setattr(door, "PROOF_SECONDS", 10 * PATIENCE)
    monkeypatch.setattr(door, "GRACE_SECONDS", 0.01)
    with contextlib.ExitStack() as stack:
        for _ in range(2 * door.MOST_UNPROVEN):
            stack.enter_context(socket.create_connection(target))
        check = stack.enter_context(socket.create_connection(target))
        check.sendall(b"GET /healthz HTTP/1.1\r\n\r\n".ljust(door.NONCE_BYTES + trust.PROOF_BYTES))
        assert b"state" not in stack.enter_context(check.makefile("rb")).read()
        expect_admitted(target)


def test_a_guest_checks_the_hosts_proof():
    def pretend(guest):
        guest.sendall(door.MAGIC + bytes(door.NONCE_BYTES))
        guest.sendall(door.ADMITTED + guest.recv(1024)[-trust.PROOF_BYTES :])

    server = door.Server(listen_on(LOOPBACK), pretend)
    with contextlib.closing(server), pytest.raises(PermissionError, match="another job"):
        door.knock((LOOPBACK, server.port), OURS, PATIENCE)


def test_a_door_refuses_an_open_link(target, monkeypatch):
    monkeypatch.setattr(trust, "link_refusal", pretend_public)
    monkeypatch.setattr(tcp, "state_of", lambda _: tcp.SocketState("", False, round_trip=0.005))
    with pytest.raises(PermissionError, match="unencrypted"):
        door.knock(target, OURS, PATIENCE)
    monkeypatch.setenv(trust.TRUSTED, "1")
    expect_admitted(target)


def through_a_door():
    before = descriptors.in_use()
    server = guarded_store.StoreServer(listen_on(LOOPBACK), OURS)
    admitted = door.knock(target := (LOOPBACK, server.door.port), OURS, PATIENCE)
    store = guarded_store.client(admitted, OURS, timedelta(seconds=PATIENCE))
    store.set("key", value := os.urandom(1 << 20))
    assert store.get("key") == server.store.get("key") == value
    del server, store
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(target)
    end = time.monotonic() + PATIENCE
    while descriptors.in_use() > before + 2:  # libuv keeps a pipe for signals.
        assert time.monotonic() < end
        time.sleep(0.01)


@on_host
def test_a_guarded_store_works_and_leaves_nothing_open(ranks):
    ranks(1, through_a_door)


def refused(pattern):
    with pytest.raises(PermissionError, match=pattern):
        ours(mlp(), RECIPE)
    # A refused gloo group is closed, so the ranks cannot end with a barrier.
    raise RuntimeError("refused")


def expect_refused(answers):
    assert answers == ["RuntimeError: refused"] * len(answers)


@pytest.mark.parametrize("variable", [trust.SECRET, trust.JOB])
def test_an_optimizer_refuses_a_rank_of_another_job(ranks, variable):
    ranks.environment = lambda rank: {variable: str(rank)}
    expect_refused(ranks(2, refused, "belongs to another job", may_fail=True))


def across_an_open_link():
    long_link.pretend_far()
    trust.link_refusal = pretend_public
    if trust.is_network_trusted():
        return train(model := mlp(), ours(model, {}), 1)
    return refused("cross the internet unencrypted")


@on_host
def test_an_optimizer_refuses_an_open_link_unless_it_is_trusted(ranks):
    expect_refused(ranks(2, across_an_open_link, may_fail=True))
    ranks.environment = lambda _: {trust.TRUSTED: "1"}
    ranks(2, across_an_open_link)


def own_ports():
    found = []
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError), descriptors.copy_of(descriptor) as copy:
            if copy.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                found.append(copy.getsockname()[:2])
    return found


def closed_ports():
    long_link.spread_messages()
    optimizer = ours(model := mlp(), RECIPE)
    store = dist.PrefixStore("test", c10d.default_store())
    how = torch.device("cpu"), timedelta(seconds=PATIENCE)
    _group = standalone.connect(store, dist.get_rank(), 2, *how, address=LOOPBACK)
    if c10d.SPLITS_GLOO:
        dist.barrier(dist.split_group(split_ranks=[[0, 1]]))
    assert len(ports := own_ports()) >= 4
    for port in ports:
        with pytest.raises(socket.timeout):
            socket.create_connection(port, 0.1)
    train(model, optimizer, 4)
    optimizer.deliver()


@on_host
def test_gloos_ports_close_once_the_ranks_have_connected(ranks):
    ranks(2, closed_ports)


class Asleep(torch.utils.data.IterableDataset):
    """Its worker notices neither the end of its parent nor a request to stop."""

    def __iter__(self):
        yield os.getpid()
        time.sleep(2 * PATIENCE)


def fail_beside_a_worker(how):
    def start_worker():
        loader = iter(DataLoader(Asleep(), batch_size=None, num_workers=1))
        return loader, next(loader)

    group = dist.new_group(timeout=timedelta(seconds=PATIENCE))
    early = start_worker() if how == "closed" else None
    optimizer = ours(model := mlp(), RECIPE, process_group=group)
    train(model, optimizer, 1)
    _loader, worker = early or start_worker()
    workers = collectives.objects_of(None, worker)
    if dist.get_rank() == 1:
        if how == "closed":
            standalone.close(group)
            dist.barrier()
        os.kill(os.getpid(), signal.SIGKILL)
    start = time.monotonic()
    with pytest.raises(scape.PeerError):
        collectives.objects_of(group, 0)
    seconds = time.monotonic() - start
    for each in workers:
        os.kill(each, signal.SIGKILL)
    with contextlib.suppress(RuntimeError):
        dist.barrier()
    raise RuntimeError("noticed" if seconds < PATIENCE / 2 else "timed out")


@on_host
@pytest.mark.parametrize("how", ["closed", "killed"])
def test_a_data_loaders_worker_does_not_hide_a_failure(ranks, how):
    with mock.patch("torch.utils.data._utils.signal_handling._set_SIGCHLD_handler"):
        assert ranks(2, fail_beside_a_worker, how, may_fail=True)[0] == "RuntimeError: noticed"


def with_few_descriptors(room):
    long_link.spread_messages(64)
    if dist.get_rank() == 1:
        resource.setrlimit(resource.RLIMIT_NOFILE, [descriptors.in_use() + room] * 2)
    if room < descriptors.SPARE:
        with pytest.raises(RuntimeError, match=r"rank 1 .*limit on open files .* ulimit -n"):
            ours(mlp(), RECIPE)
        return
    optimizer = ours(model := mlp(), RECIPE)
    train(model, optimizer, 4)
    optimizer.deliver()
    assert mailbox_of(optimizer._replica.comm.group).connections == 1 and equal_on_all_ranks(model)


@on_host
@pytest.mark.parametrize("room", [6, 50])
def test_a_lack_of_descriptors_is_an_error_or_costs_only_the_further_connections(ranks, room):
    ranks(2, with_few_descriptors, room)
