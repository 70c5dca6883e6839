# SPDX-License-Identifier: Apache-2.0
"""What scape.check makes of given arguments, interfaces and measurements."""

import itertools
from types import SimpleNamespace

import pytest
import scape
import torch
from forking import on_ranks
from scape._check import (
    advice,
    arguments,
    prediction,
    samples,
    speeds,
    tcp_report,
    transfers,
)
from scape._check.memory import RESIDUALS, Budget, Need, warm_up_bytes
from scape._check.prediction import (
    ADAPTIVE,
    RECIPE,
    SLOW_LINKS,
    Cost,
    Curve,
    Format,
    Passes,
    Transport,
)
from scape._comm.host import addresses, tcp


def link(rate, trip):
    return Curve([0, 1000], [trip, trip + 1000 / rate])


def test_an_overlapped_step_waits_for_three_trips_and_a_delay_hides_them():
    cost, far = Cost(1, 1, 0, 0, 0), link(1e15, 0.1)
    assert prediction.sparse_step(Passes(1, 1), cost, far, False) == pytest.approx((1.4, 1.3, 1))
    assert prediction.sparse_step(Passes(1, 1), cost, far, True) == pytest.approx((1.5, 1.3, 1))


@pytest.mark.parametrize(
    ("rates", "ranks_per_node", "micro_batches", "expected"),
    [
        ([100, 95, 104], 1, 4, ["GPUs are equally fast, within 10%."]),
        ([2, 8], 1, None, ["4.00  rank 1", "1.00  rank 0", "up to 2.50 times as fast."]),
        ([1, 4], 1, 10, ["up to 2.50", "your 20 micro-batches", "factor is 2.50."]),
        ([1, 1.5], 1, 1, ["up to 1.25", "factor is 1.00."]),
        ([1, 9, 3, 3.1], 2, 2, ["3.00  ranks 2-3", "up to 2.00", "your 8 ", "factor is 2.00."]),
        ([1, 4, 4, 1], 2, 2, ["4.00  ranks 1-2", "would gain little."]),
    ],
)
def test_the_gain_of_a_division_by_speed(rates, ranks_per_node, micro_batches, expected):
    report = "\n".join(speeds.lines(rates, "GPU", ranks_per_node, micro_batches))
    assert all(words in report for words in expected) and report.endswith(expected[-1]), report


def test_no_step_is_faster_than_its_bytes():
    times = prediction.sparse_step(Passes(1, 1), Cost(4e6, 2e6, 0, 0, 0), link(1e6, 0), False)
    assert times == pytest.approx((10, 10, 10))


def test_only_the_last_backward_pass_hides_ddp():
    times = [prediction.dense_step(Passes(3, n), 10**6, link(1e6, 0), 0) for n in (1, 4)]
    assert times == pytest.approx([3, 4.5], rel=0.01)


def test_a_gpu_pays_for_its_own_shard_and_for_each_micro_batch():
    phases = samples.Phases(intake=1, pack=2, shard=16, select=32, apply=4)
    for ranks_per_node, further_intakes in (1, 3), (8, 0):
        cost = samples.charge(Cost(1, 1, 0, 0, 0), phases, 16, ranks_per_node, on_gpu=True)
        times = prediction.sparse_step(Passes(100, 4), cost, link(1e15, 0), True)
        assert times == pytest.approx((110, 110 + further_intakes, 110))


def test_the_compute_loses_its_share_of_the_transfers_beside_it():
    cost, curve, passes = Cost(4e6, 0, 0, 0, 0), link(1e6, 0), Passes(100, 1)
    times = prediction.sparse_step(passes, cost, curve, True, contention=0.5)
    assert times == pytest.approx((108, 100 + 3.5 / 2 + 0.5 + 4, 104))
    assert prediction.sparse_step(Passes(1, 1), cost, curve, True, 0.5).delay == pytest.approx(8)
    assert prediction.dense_step(passes, 10**6, curve, 0, 0.5) == pytest.approx(101, abs=0.01)
    assert Transport(False, curve, 2).contention == pytest.approx(0.7 / 1.7)


@pytest.mark.parametrize(
    ("slowdown", "host_rate", "on_host"), [(2, 0.9e6, True), (1.01, 1e6, False), (2, 1e5, False)]
)
def test_the_host_is_recommended_if_nccl_slows_matmuls_and_it_keeps_up(
    slowdown, host_rate, on_host
):
    ways = [Transport(False, link(1e6, 0), slowdown), Transport(True, link(host_rate, 0), 0.99)]
    best, times = prediction.choose_transport(ways, *prediction.busy_link(ways[0]))
    assert best.on_host == on_host
    assert ('transport="host"' in " ".join(advice.transport_verdict(best, times, "it"))) == on_host


def test_a_retransmission_calls_for_more_samples():
    assert transfers.is_settled([1, 1.01, 0.99, 1]) and not transfers.is_settled([1, 1, 2, 1])


def test_the_timeout_covers_the_longest_wait_three_times():
    dense = prediction.Times(100, 90, 80)
    assert [prediction.timeout_minutes(dense, broadcast) for broadcast in (1, 600)] == [6, 31]


def verdict(gigabits, trip, free=(99, 99), ranks_per_node=1, adapts=False, pack=0):
    """For a billion parameters on two nodes."""
    passes, curve = Passes(2, 1), link(gigabits * 1e9 / 8, trip)
    costs = {RECIPE: Cost(2.5e7, 2.5e7, 0, 0.01, 0), SLOW_LINKS: Cost(8e6, 2e6, 0, 0.01, 0)}
    costs = {sent: cost._replace(pack=pack) for sent, cost in costs.items()}
    times = {d: prediction.sparse_step(passes, costs[d], curve, False) for d in costs}
    ddp = prediction.dense_step(passes, 10**9, curve, 0.01)
    needs = dict(zip(RESIDUALS, [Need(3, 5), Need(2, 5), Need(2, 3), Need(2, 1, 2)]))
    budget = Budget(*free, needs, Need(4, 4))
    return [*advice.verdict(passes, costs, times, ddp, ranks_per_node, budget, adapts=adapts)]


VERDICTS = {
    (100, 0): "DDP is as good",
    (4, 0): "The recipe hides",
    (1, 0.05): "The recipe hides",
    (0.1, 0.05): "The recipe for slow links hides",
    (0.01, 0): "No recipe hides",
}


@pytest.mark.parametrize("network", VERDICTS)
def test_the_verdict_follows_the_link(network):
    assert verdict(*network)[0].startswith(VERDICTS[network])


def test_a_slow_link_gets_the_adaptive_recipe_at_the_same_rate():
    first, call, *_ = verdict(0.1, 0.05, adapts=True)
    assert first.startswith("The adaptive recipe hides")
    assert 'lr=lr, betas=betas, recipe="adaptive"' in call


def test_the_verdict_blames_background_work_that_outlasts_the_compute():
    first, *others = verdict(1, 0.05, pack=3)
    assert "this rank's device limits the step" in first
    assert "More micro-batches per step would hide it." in others


def test_the_verdict_names_the_ranks_of_a_node():
    assert "ranks_per_node=2" in " ".join(verdict(1, 0.05, ranks_per_node=2))
    assert "ranks_per_node" not in " ".join(verdict(1, 0.05))


def test_the_verdict_follows_the_memory():
    def found(*free):
        text = " ".join(verdict(100, 0, free))
        words = (
            "DDP is as good",
            "model does not fit",
            "overlap_backward",
            "residual_dtype",
            "offload",
        )
        return [w for w in words if w in text]

    assert found(8, 0) == ["DDP is as good"] and found(7, 0) == ["overlap_backward"]
    assert found(5, 0) == ["overlap_backward", "residual_dtype"]
    assert found(3, 2) == ["overlap_backward", "residual_dtype", "offload"]
    assert found(2, 2) == found(3, 1) == ["model does not fit"]


def test_a_large_model_needs_little_more_memory_in_the_warm_up():
    assert [warm_up_bytes(n) for n in (1e6, 5e8, 8e9)] == [1e6, 2**28, 2e9]


@pytest.mark.gloo_only("it tests a text")
@on_ranks(2)
def test_the_recommended_call_runs():
    for choice, residual in zip((RECIPE, ADAPTIVE, SLOW_LINKS), (*RESIDUALS[:2], RESIDUALS[3])):
        names = {"scape": scape, "model": torch.nn.Linear(64, 64), "lr": 1e-3, "betas": (0.9, 0.99)}
        call = advice._call(choice, 2, residual)
        assert "recipe=" in call and "damping" not in call and "transport" not in call
        assert 'transport="nccl"' in advice._call(choice, 2, residual, on_nccl=True)
        options = eval(call, names)._training.options
        assert Format(*(getattr(options, name) for name in Format._fields)) == choice
        assert options.delay == 1 and options.ramp_steps > 0
        dtype = getattr(torch, options.residual_dtype)
        assert (dtype, options.offload_residual, options.overlap_backward) == residual


@pytest.mark.parametrize("count", [2, 5, 8])
def test_every_pair_is_timed_once_and_no_host_twice_at_a_time(count):
    rounds = [*transfers.tournament(range(count))]
    assert sorted(itertools.chain(*rounds)) == [*itertools.combinations(range(count), 2)]
    assert all(len({*itertools.chain(*pairs)}) == 2 * len(pairs) for pairs in rounds)


def test_only_settings_that_limit_a_link_are_named():
    def limits(congestion, round_trip, in_flight):
        state = tcp.SocketState(congestion, True, round_trip)
        return tcp_report.limits([4 << 20, 6 << 20], [state], in_flight)

    assert limits("cubic", 1e-4, 1e5) == limits("bbr", 0.05, 1e5) == []
    bbr, buffers = limits("cubic", 0.05, 3e6)
    assert "BBR" in bbr and "buffers" in buffers


def test_only_nccl_has_remedies_without_privileges():
    for nccl, words in itertools.product([False, True], ["NSOCKS_PERTHREAD=", 'transport="host"']):
        assert (words in " ".join(tcp_report.remedies(nccl))) == nccl


@pytest.mark.parametrize(
    ("ranks", "connections", "is_far", "expected"),
    [(2, 8, True, 0), (2, 64, True, 100), (5, 16, True, 100), (2, 1, False, 6400)],
)
def test_buffers_count_only_where_scape_can_open_no_more_connections(
    monkeypatch, ranks, connections, is_far, expected
):
    mailbox = SimpleNamespace(connections=connections, is_far=is_far)
    monkeypatch.setattr(transfers, "mailbox_of", lambda _: mailbox)
    comm = SimpleNamespace(nccl=False, group=None, size=ranks)
    assert transfers.in_flight_per_connection(comm, 6400) == expected


def test_the_model_s_message_is_timed_whole_if_the_link_allows():
    def lines(rate, wanted):
        size = transfers.message_size(Curve([0, 10**6], [0, 1e6 / rate]), wanted)
        message = prediction.Message(size, size / rate, 1, 2, 32)
        return " ".join(advice.message_lines(message, wanted, 1))

    assert "has 58.000 MB per node. It takes 0.058 s over 32 connections" in lines(1e9, 58e6)
    assert "2.000 MB of it take 2.000 s" in lines(1e6, 58e6)
    assert "134.218 MB of it" in lines(1e9, 1e9)


def test_units_are_read(monkeypatch):
    monkeypatch.setattr(arguments, "_launch", lambda: None)
    words = "--parameters 1T --step-time 500ms --timeout 1.5s --density 35% --activations 2GiB"
    args, _ = arguments.parse(["--backend=gloo", *words.split()])
    assert (args.parameters, args.step_time, args.timeout) == (10**12, 0.5, 1.5)
    assert (args.density, args.activations) == (0.35, 2**31)


def test_nccl_s_choice_of_an_interface(monkeypatch):
    known = {name: name for name in ("lo", "docker0", "eth10", "eth1", "ib0")}
    for pattern, name in {"": "ib0", "eth1": "eth10", "=eth1": "eth1", "^lo,do": "eth10"}.items():
        monkeypatch.setenv("NCCL_SOCKET_IFNAME", pattern)
        assert addresses.advertised("nccl", known) == name


@pytest.mark.parametrize(
    ("words", "variables", "message"),
    [
        ("--parameters 1B", {}, "needs both"),
        ("--density 0.5", {}, "needs both"),
        ("--parameters 7", {}, "such as 124M"),
        ("--parameters inf", {}, "such as 124M"),
        ("--step-time nan", {}, "seconds above 0"),
        ("--density 10", {}, "up to 1"),
        ("--density 101%", {}, "up to 1"),
        ("--step-time 5m", {}, "or 500ms"),
        ("--activations 20", {}, "such as 500MB"),
        ("--ranks-per-node 3", {}, "do not divide"),
        ("", {"RANK": "4"}, "RANK is '4'"),
        ("", {"MASTER_ADDR": ""}, "or set MASTER_ADDR"),
    ],
)
def test_bad_input_is_refused(monkeypatch, capsys, words, variables, message):
    usual = {"RANK": "0", "WORLD_SIZE": "4", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
    for name, value in {**usual, **variables}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(SystemExit, match="2"):
        arguments.parse(["--backend=gloo", *words.split()])
    assert message in capsys.readouterr().err
