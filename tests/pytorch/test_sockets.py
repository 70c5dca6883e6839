# SPDX-License-Identifier: Apache-2.0
"""Which sockets get keepalive and BBR, and how many requests a new group makes."""

import os
import socket
import warnings
from datetime import timedelta
from unittest import mock

import machine
import pytest
import torch
import torch.distributed as dist
from reference import mlp, ours, train
from scape import _core
from scape._comm import collectives, standalone
from scape._comm.communicator import Communicator, PeerError
from scape._comm.host import priming, rendezvous, sockets, tcp
from scape._torch import c10d

HOST, LONG = "127.0.0.1", timedelta(minutes=10)
DELAYED = {"overlap_backward": True, "delay": 1}


def script_socket():
    """Between ranks 0 and 1, with the option that gloo and NCCL set too."""
    with socket.create_server((HOST, 0)) as server:
        address = collectives.objects_of(None, server.getsockname())[0]
        end = socket.create_connection(address) if dist.get_rank() else server.accept()[0]
    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return end


def tcp_store():
    """Returns this rank's server, and a client of rank 0's."""
    listener = socket.create_server((HOST, 0))
    port = listener.getsockname()[1]
    how = {"is_master": True, "wait_for_workers": False, "master_listen_fd": listener.detach()}
    server = dist.TCPStore(HOST, port, use_libuv=torch.__version__ >= "2.8", **how)
    return server, dist.TCPStore(HOST, collectives.objects_of(None, port)[0])


def probing():
    return {ends for ends, each in sockets.connections().items() if each.state.keepalive}


def only_its_own(per_group):
    end, _ = script_socket(), dist.new_group()
    others, before = set(sockets.connections()), probing()
    socket.setdefaulttimeout(1000)
    optimizer = ours(mlp(), process_group=dist.new_group(), **DELAYED)
    own = set(sockets.connections()) - others
    assert probing() - before == own and len(own) == 3 * per_group
    assert os.get_blocking(end.fileno())
    optimizer.regroup(dist.new_group())
    assert probing() - before == set(sockets.connections()) - others
    dist.barrier()


@pytest.mark.gloo_only
@pytest.mark.parametrize(("interfaces", "lazy"), [("lo", "0"), ("lo,lo", "0"), ("lo", "1")])
def test_all_its_connections_stay_alive_and_no_other_is_touched(ranks, interfaces, lazy):
    ranks.environment = lambda _: {"GLOO_SOCKET_IFNAME": interfaces, "TORCH_GLOO_LAZY_INIT": lazy}
    ranks(2, only_its_own, interfaces.count("lo"))


def between_the_ranks():
    own = [*sockets.connections()]
    theirs = collectives.objects_of(None, own)[1 - dist.get_rank()]
    return {ends for ends in own if ends[::-1] in theirs}


def over_nccl():
    end, model = script_socket(), mlp()
    comm = Communicator(dist.new_group(), machine.device())
    comm.connect(pairwise=False)
    optimizer = ours(model, **DELAYED)
    train(model, optimizer, 1)
    optimizer.deliver()
    before = between_the_ranks()
    if comm.rank:  # as at a save, for which NCCL connects only now
        comm.send_state(torch.zeros(8, dtype=torch.uint8, device="cpu"), 0)
    else:
        comm.receive_state(1)
    assert (after := between_the_ranks()) > before
    assert after - probing() == {(end.getsockname(), end.getpeername())}
    dist.barrier()


@pytest.mark.gpu_only
@pytest.mark.nvidia
def test_nccls_connections_stay_alive(ranks):
    # RAS connects on a thread of its own, and sends its own probes.
    ranks.environment = lambda rank: {"NCCL_HOSTID": f"host{rank}", "NCCL_RAS_ENABLE": "0"}
    ranks(2, over_nccl)


def stores(is_standalone):
    (_server, store), rank = tcp_store(), dist.get_rank()
    timeout = store.timeout
    if is_standalone:
        group = standalone.connect(store, rank, 2, machine.device(), LONG, address=HOST)
    else:
        dist.destroy_process_group()
        dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
        group, timeout = None, store.timeout
    before = probing()
    _optimizer = ours(mlp(), process_group=group, **DELAYED)
    clients = {ends for ends in sockets.connections() if ends[1] == (HOST, store.port)}
    assert clients and clients <= probing()
    assert len(probing() - before - clients) == 3 - is_standalone
    assert store.timeout == timeout and "GLOO_ENABLE_STORE_V2_API" not in os.environ
    dist.barrier()


@pytest.mark.gloo_only
@pytest.mark.parametrize("is_standalone", [False, True], ids=["torch's", "standalone"])
def test_the_store_stays_alive(ranks, is_standalone):
    ranks(2, stores, is_standalone)


def warnings_about_bbr(is_allowed):
    with (
        mock.patch.object(_core, "tune_socket", return_value=is_allowed) as tune,
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("always")
        _optimizer = ours(mlp(), **DELAYED)
    dist.barrier()
    return tune.call_count, sum(tcp.ADVICE in str(each.message) for each in caught)


@pytest.mark.gloo_only
@pytest.mark.parametrize("is_allowed", [True, False])
def test_a_host_that_refuses_bbr_causes_one_warning(ranks, is_allowed):
    assert ranks(2, warnings_about_bbr, is_allowed) == [(3, 0 if is_allowed else 1)] * 2


def priming_exchanges(congestion, round_trip):
    """Only rank 1 sees such a link. The model is so small that one exchange primes it."""
    link = {"congestion": congestion, "round_trip": round_trip * dist.get_rank()}
    model, state_of, exchange = mlp(), tcp.state_of, mock.Mock(wraps=Communicator.exchange)
    tcp.state_of, priming.LEAST_BYTES = lambda s: state_of(s)._replace(**link), 16
    Communicator.exchange = lambda *args: exchange(*args)
    random_state = torch.get_rng_state()
    for _ in range(2):
        ours(model)
    assert torch.equal(random_state, torch.get_rng_state())
    return exchange.call_count


@pytest.mark.gloo_only
@pytest.mark.parametrize(
    ("link", "expected"), [(("bbr", 0.05), 1), (("bbr", 1e-4), 0), (("cubic", 0.05), 0)]
)
def test_long_links_with_bbr_are_primed_once(ranks, link, expected):
    assert ranks(2, priming_exchanges, *link) == [expected] * 2


def lost_while_priming():
    priming.LEAST_BYTES, priming._round_trip = 16, lambda _: (0.05, True, False)
    comm = Communicator(dist.new_group(), machine.device())
    comm.connect(pairwise=True)
    dist.barrier()
    if comm.rank:
        comm._mailbox().disconnect()
    else:
        with pytest.raises(PeerError):
            priming.prime(comm.group, machine.device(), 64)
    dist.barrier()


@pytest.mark.gloo_only
def test_a_lost_peer_ends_the_priming(ranks):
    ranks(2, lost_while_priming)


def bad_switch():
    os.environ["SCAPE_BBR"] = "off" if dist.get_rank() else "0"
    with pytest.raises(ValueError, match=r"rank 1: .* SCAPE_BBR is 'off', expected 0, 1 or auto"):
        ours(mlp())


@pytest.mark.gloo_only
def test_a_bad_switch_is_refused_on_all_ranks(ranks):
    ranks(2, bad_switch)


def requests_of_a_group(is_lazy):
    _server, store = tcp_store()
    if is_lazy:
        store = mock.Mock(wraps=store)
    with mock.patch.object(c10d, "has_lazy_gloo", c10d.has_lazy_gloo if is_lazy else bool):
        backend = rendezvous.connect_gloo(store, dist.get_rank(), 4, LONG, HOST)
    backend.allreduce([total := torch.ones(1)]).wait()
    assert total == 4 and (not is_lazy or len(store.mock_calls) == 4)
    dist.barrier()


@pytest.mark.gloo_only
@pytest.mark.parametrize("is_lazy", [True, False], ids=["lazy", "without lazy_init"])
def test_a_new_group_makes_no_request_per_peer(ranks, is_lazy):
    if is_lazy and not c10d.has_lazy_gloo():
        pytest.skip("this torch's gloo has no lazy_init")
    ranks(4, requests_of_a_group, is_lazy)
