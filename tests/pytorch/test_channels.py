# SPDX-License-Identifier: Apache-2.0
"""NCCL groups of many machines get the channels with which an all-to-all takes one trip."""

import gc
import math
import re
from datetime import timedelta

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from scape._comm import channels, standalone, topology
from scape._comm.communicator import Communicator

pytestmark = pytest.mark.skipif(not dist.is_nccl_available(), reason="torch is built without NCCL")

UNSET, TIMEOUT = -(2**31), timedelta(minutes=5)


@pytest.mark.parametrize(
    ("size", "per_machine", "minor", "given", "expected"),
    [
        (8, 1, 30, (UNSET, UNSET), (UNSET, UNSET)),
        (72, 72, 30, (UNSET, UNSET), (UNSET, UNSET)),
        (9, 1, 30, (UNSET, UNSET), (9, 64)),
        (64, 8, 30, (UNSET, UNSET), (5, 64)),
        (63, 8, 30, (UNSET, UNSET), (33, 64)),
        (1000, 1, 30, (UNSET, UNSET), (33, 64)),
        (16, 1, 28, (UNSET, UNSET), (17, 64)),
        (16, 1, 30, (UNSET, 12), (5, 12)),
        (16, 1, 30, (1, 12), (1, 12)),
    ],
)
def test_channels_follow_the_machines(monkeypatch, size, per_machine, minor, given, expected):
    monkeypatch.setattr(torch.cuda.nccl, "version", lambda: (2, minor, 9))
    monkeypatch.setenv("NCCL_HOSTID", "0")
    options, store = dist.ProcessGroupNCCL.Options(), dist.HashStore()
    options.config.min_ctas, options.config.max_ctas = given
    for rank in range(1, size):
        store.set(f"machine {rank}", str(rank // per_machine))
        store.set(f"ping {rank}", "0.1")
    choice = channels.choose(options, store, 0, size, TIMEOUT)
    assert (options.config.min_ctas, options.config.max_ctas) == expected
    channels.record(group := dist.ProcessGroup(0, size), choice)
    channels.restore(options, group)
    assert (options.config.min_ctas, options.config.max_ctas) == given


@pytest.mark.parametrize(
    ("size", "farthest", "is_delayed", "is_raised"),
    [
        (16, 0.0048, False, False),
        (16, 0.005, False, True),
        (64, 0.0005, False, False),
        (64, 0.0007, False, True),
        (16, 0.049, True, False),
        (16, 0.05, True, True),
        (64, 0.007, True, False),
        (64, 0.0072, True, True),
        (16, math.inf, True, True),
    ],
)
@pytest.mark.filterwarnings("error")
def test_all_ranks_follow_the_longest_round_trip(
    monkeypatch, size, farthest, is_delayed, is_raised
):
    store, group = dist.HashStore(), dist.ProcessGroup(0, size)
    for rank in range(size):
        store.set(f"machine {rank}", str(rank))
        store.set(f"ping {rank}", str(farthest if rank == 3 else 0.0001))
    for rank in 0, 3:  # Their own pings of this store would be infinite, but the first ones count.
        monkeypatch.setenv("NCCL_HOSTID", str(rank))
        options = dist.ProcessGroupNCCL.Options()
        choice = channels.choose(options, store, rank, size, TIMEOUT, is_delayed)
        assert (options.config.min_ctas != UNSET) == is_raised
    monkeypatch.setattr(channels, "_has_warned", False)
    channels.record(group, choice)
    channels.advise(group, options, choice.machines)


@pytest.mark.gloo_only("it needs no device")
@on_ranks(1)
def test_only_a_store_with_a_server_shows_the_latency():
    server = dist.TCPStore("127.0.0.1", 0, is_master=True)
    assert 0 < channels._ping(dist.PrefixStore("a", server)) < math.inf
    assert channels._ping(dist.HashStore()) == math.inf


@pytest.mark.filterwarnings("error")
def test_a_borrowed_group_gets_advice_once(monkeypatch):
    monkeypatch.setattr(torch.cuda.nccl, "version", lambda: (2, 30, 7))
    monkeypatch.setattr(channels, "_has_warned", False)
    options, machines = dist.ProcessGroupNCCL.Options(), [*map(str, range(16))]
    channels.advise(None, options, machines[:8])
    for name, value in ("NCCL_MIN_P2P_NCHANNELS", "16"), ("NCCL_MAX_NCHANNELS", "2"):
        monkeypatch.setenv(name, value)
        channels.advise(None, options, machines)
        monkeypatch.delenv(name)
    with pytest.warns(UserWarning, match="NCCL_MIN_P2P_NCHANNELS=16"):
        channels.advise(None, options, machines)
    channels.advise(None, options, machines)


@pytest.mark.gpu_only
@on_ranks(2)
def test_the_channels_of_an_optimizers_groups_follow_its_delay(tmp_path):
    """Notes what each new NCCL group is chosen for, as if it had many ranks."""
    rank, device, delayed = dist.get_rank(), machine.device(), []
    alone = standalone.connect(dist.FileStore(str(tmp_path / "store")), rank, 2, device, TIMEOUT)
    channels.are_chosen = lambda size: True
    channels.choose = lambda *arguments: delayed.append(arguments[5])
    weights = [torch.nn.Parameter(torch.ones(8, 8, device=device))]
    for group in None, alone:
        for options, expected in ({"delay": 1}, [True] * 2), ({"overlap_backward": True}, [False]):
            scape.SparseAdamW(weights, process_group=group, **options)
            gc.collect()  # The next optimizer could now reuse the groups.
            assert delayed == expected
            delayed.clear()


def own_groups(folder):
    """Returns NCCL's log from after the default group has connected."""
    rank, device, log = dist.get_rank(), machine.device(), folder / f"{dist.get_rank()}.log"
    weight = torch.nn.Parameter(torch.ones(8, 8, device=device))
    scape.SparseAdamW([weight], ramp_steps=0)
    assert channels._has_warned == (rank == 0)
    start = len(log.read_text())
    survivors = topology.subgroup(dist.group.WORLD, range(9), device)  # as in a regroup
    Communicator(survivors, device).connect(pairwise=True)
    dist.group.WORLD.bound_device_id = device  # as with device_id=, torch now splits
    copy = topology.new_part(dist.group.WORLD, [tuple(range(9))], device)
    Communicator(copy, device).connect(pairwise=True)
    group = standalone.connect(dist.FileStore(str(folder / "store")), rank, 9, device, TIMEOUT)
    optimizer = scape.SparseAdamW(
        [weight], process_group=group, ramp_steps=0, delay=1, delay_start=0
    )
    weight.sum().backward()
    optimizer.step()
    optimizer.deliver()
    assert (weight != 1).any()
    return log.read_text()[start:]


@pytest.mark.gpu_only
@pytest.mark.nvidia
def test_nccl_reports_the_channels_of_nine_machines(ranks, tmp_path):
    ranks.environment = lambda rank: {
        "NCCL_HOSTID": str(rank),
        "NCCL_NET": "Socket",
        "NCCL_SOCKET_IFNAME": "lo",
        "NCCL_DEBUG": "INFO",
        "NCCL_DEBUG_FILE": str(tmp_path / f"{rank}.log"),
    }
    for log in ranks(9, own_groups, tmp_path):
        counts = [*map(int, re.findall(r"(\d+) p2p channels,", log))]
        assert len(counts) >= 4 and min(counts) >= 16
        assert "Connected binomial trees" not in log
