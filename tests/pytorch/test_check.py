# SPDX-License-Identifier: Apache-2.0
"""`python -m scape.check` on ranks that meet over loopback. bench/check.py tests its times."""

import itertools
import multiprocessing
import os
import re
import resource
import runpy
import socket
import sys
import threading
import time
from types import SimpleNamespace

import machine
import pytest
import scape
import torch
from forking import need_gpus
from scape._check import (
    memory,
    prediction,
    samples,
    speeds,
    transfers,
    transports,
    watchdog,
)
from scape._check.job import Job
from scape._comm.host import addresses, echo


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


@pytest.fixture
def launch(tmp_path, closed_port):
    """Returns each process's exit code and output. Each calls `prepare` with its rank."""

    def work(i, rank, size, words, prepare):
        sys.stdout = sys.stderr = (tmp_path / str(i)).open("w", buffering=1)
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(closed_port))
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size))
        os.environ.update(GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo")
        transfers.FIRST_BYTES, transfers.MOST_BYTES = 1 << 10, 1 << 12
        transfers.MOST_BATCHES, transfers.MOST_SAMPLES, transfers.PAUSE_SECONDS = 2, 2, 0.01
        samples.TIMED, samples.MOST_SENT = {"cpu": 2048, "cuda": 2048}, 2048
        transports.FIRST_SIDE, transports.SIDE, transports.SECONDS = 8, 16, 0.01
        speeds.SIDE, speeds.SECONDS = 16, 0.01
        prediction.DENSITIES, watchdog.GRACE_SECONDS = (1.0, 0.1), 300
        sys.argv = ["check", "--backend=gloo", "--timeout=300", *words.split()]
        prepare(rank)
        runpy.run_module("scape.check", run_name="__main__")

    def run(size, words="", prepare=lambda rank: None, started=None):
        fork, ranks = multiprocessing.get_context("fork"), enumerate(started or range(size))
        every = [fork.Process(target=work, args=(*each, size, words, prepare)) for each in ranks]
        try:
            for process in every:
                process.start()
            for process in every:
                process.join()
        finally:
            for process in every:
                process.kill()
        return [(p.exitcode, (tmp_path / str(i)).read_text()) for i, p in enumerate(every)]

    return run


def on_hosts(names):
    return lambda rank: setattr(socket, "gethostname", lambda: names[rank])


def report_of(results):
    assert not any(code for code, _ in results), results
    return results[0][1]


def links_of(report):
    return sorted(re.findall(r"rank (\d) .* - rank (\d) .*round trip .* ms, .* Mbit/s", report))


def transports_of(report):
    return re.findall(r"\n  (NCCL|host) +[\d.]+ +[\d.]+ +\d+ % +[\d.]+", report)


def expect_finding(results, pattern):
    for code, text in results:
        assert code == 1 and re.search(f"scape.check: .*{pattern}", text), results


@pytest.mark.parametrize("hosts", ["aa", pytest.param("aabb", marks=pytest.mark.slow)])
def test_it_reports_and_predicts(launch, monkeypatch, device_type, hosts):
    monkeypatch.setattr(prediction, "AS_FAST", 0 if hosts == "aa" else float("inf"))
    need_gpus(len(hosts) * (device_type == "cuda"))
    words = f"--backend {machine.BACKENDS[device_type]} --parameters 7B --step-time 2s"
    words += " --dtype bfloat16 --activations 9000GB"
    report = report_of(launch(len(hosts), words, on_hosts(hosts)))
    assert links_of(report) == [("0", str(len(hosts) // 2))]
    assert "TCP settings" in report and "7,000,000,000 parameters" in report
    way = "NCCL" if device_type == "cuda" and hosts != "aa" else "1 connection per peer"
    assert re.search(rf"longest message has \d+.*\n.* MB of it take .* s over {way}, ", report)
    assert min(map(float, re.search(r"\n  0.1 (.*)", report)[1].split())) >= 2
    assert "does not fit the memory" in report and "timeout=timedelta(minutes=" in report
    assert ("offload_residual" in report) == (device_type == "cuda")
    assert f"ranks' {'GPU' if device_type == 'cuda' else 'CPU'}s" in report
    assert ("CPUs are equally fast" in report) or hosts != "aa" or device_type == "cuda"
    assert transports_of(report) == ["NCCL", "host"] * (device_type == "cuda")
    assert ("s through the host. " in report) == (device_type == "cuda")
    for words in 'Use transport="host"', "compute, through the host":
        assert (words in report) == (device_type == "cuda" and hosts == "aa")
    # A rank that shares its node also keeps the sums of all gradients, 14 GB like the weights.
    model = float(re.search(r"\n  no +(\S+) .* scape\n", report)[1]) - 9000
    assert model == pytest.approx(14 + 14 + 14 * (hosts == "aabb"), abs=0.01)


@pytest.mark.gpu_only
@pytest.mark.parametrize("interface", ["lo", "typo0"])
def test_a_transport_is_recommended_without_a_model_if_gloo_connects(
    launch, device_type, interface
):
    need_gpus(2)

    def prepare(rank):
        if rank == 1:
            os.environ["GLOO_SOCKET_IFNAME"] = interface

    report, connects = report_of(launch(2, "--backend nccl", prepare)), interface == "lo"
    assert transports_of(report) == ["NCCL", "host"][: 1 + connects]
    assert ("a sample step" in report) == connects
    assert ("GLOO_SOCKET_IFNAME is 'typo0'" in report) != connects


def test_unequal_hosts_have_a_link_per_pair(launch):
    report = report_of(launch(4, prepare=on_hosts("abbc")))
    assert links_of(report) == [("0", "1"), ("0", "3"), ("1", "3")]
    assert "Each rank counts as a node" in report and "DDP" not in report


def test_a_slow_rank_is_named(launch):
    def prepare(rank):
        on_hosts("abb")(rank)
        clock = itertools.count(step=speeds.SECONDS / [2.5, 10, 5][rank])
        speeds.time = SimpleNamespace(perf_counter=clock.__next__)

    report = report_of(launch(3, prepare=prepare))
    assert "\n   3.00  ranks 1-2\n   1.00  rank 0\n" in report and "up to 2.33 times" in report


def test_ranks_that_never_arrive_are_named(launch):
    expect_finding(launch(4, "--timeout 0.2", started=[0]), "ranks 1-3 did not arrive")
    expect_finding(launch(4, "--timeout 0.2", started=[2]), "cannot reach rank 0 at 127.0.0.1")


def test_a_rank_that_is_given_twice_is_named(launch):
    expect_finding(launch(3, started=[0, 1, 1]), "two processes have RANK=1")


@pytest.mark.parametrize("variable", ["SCAPE_SECRET", "SCAPE_JOB"])
def test_a_rank_of_another_job_is_turned_away_alone(launch, tmp_path, variable):
    """The first process is the stranger. The job's second rank starts after its refusal."""

    def prepare(rank):
        if sys.stdout.name.endswith("0"):
            os.environ[variable] = "another"
        while sys.stdout.name.endswith("2") and not (tmp_path / "0").read_text():
            time.sleep(0.05)

    (tmp_path / "0").touch()
    stranger, *job = launch(2, prepare=prepare, started=[1, 0, 1])
    expect_finding([stranger], "SCAPE_SECRET or SCAPE_JOB differs")
    assert "All 2 ranks reach each other" in report_of(job)


def test_more_ranks_than_descriptors_are_refused_at_once(launch):
    def prepare(_):
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))

    expect_finding(launch(1 << 20, prepare=prepare, started=[0]), "1048576, and .* ulimit -n")


def behind_a_firewall():
    echo.reserved = socket.socket()
    echo.reserved.bind(("127.0.0.2", 0))
    echo.serve = lambda *args: (None, echo.Endpoint(*echo.reserved.getsockname(), "token"))


FAULTS = {
    r"ranks 0-2 cannot reach rank 1 \(b, 127.0.0.2\).*refused": behind_a_firewall,
    r"rank 1 \(b, .* loopback address": lambda: setattr(addresses, "network_stack", str),
    r"rank 1 \(b\).*IFNAME is 'typo0'": lambda: os.environ.update(GLOO_SOCKET_IFNAME="typo0"),
    r"rank 1 \(b\).*SCAPE_BBR is 'yes'": lambda: os.environ.update(SCAPE_BBR="yes"),
    r"--ranks-per-node is None .* 1 on rank 1": lambda: sys.argv.append("--ranks-per-node=1"),
    r"rank 1 \(b\) failed .*TypeError": lambda: setattr(transfers, "link_rates", None),
}


@pytest.mark.parametrize("finding", FAULTS)
def test_all_ranks_name_the_one_at_fault(launch, finding):
    def prepare(rank):
        on_hosts("abc")(rank)
        if rank == 1:
            FAULTS[finding]()

    expect_finding(launch(3, prepare=prepare), finding)


@pytest.mark.parametrize("victim", [0, 1])
def test_a_rank_that_dies_is_named(launch, victim):
    def prepare(rank):
        if rank == victim:
            transfers.link_rates = lambda *_: os._exit(9)

    expect_finding([launch(2, prepare=prepare)[1 - victim]], f"lost rank {victim} ")


def test_a_stall_ends_all_ranks(launch):
    def stall(job, _):
        job.progress.__self__._deadline = 0
        threading.Event().wait()

    results = launch(2, prepare=lambda rank: rank and setattr(transfers, "link_rates", stall))
    expect_finding(results, "rank 1 .*no progress")


def compare_memory(ranks_per_node):
    job = Job(machine.device(), ranks_per_node, lambda _: None, torch.bfloat16)
    columns, lengths = memory.matrices(parameters := 50_000)
    assert sum(lengths) == pytest.approx(parameters, rel=0.01)
    for residual in memory.RESIDUALS:
        like = {"dtype": job.dtype, "device": job.device, "requires_grad": True}
        weights = [torch.zeros(length // columns, columns, **like) for length in lengths]
        options = eval(f"dict({residual.arguments()})") | {"ranks_per_node": ranks_per_node}
        parts = scape.SparseAdamW(weights, delay=1, **options).memory()
        used = sum(parts.values()) - residual.is_offloaded * parts["residual"]
        assert memory.optimizer_bytes(job, parameters, prediction.RECIPE, residual) == used
    assert memory.optimizer_bytes(job, 10**10, prediction.RECIPE, residual) < float("inf")
    assert memory.optimizer_bytes(job, 10**12, prediction.RECIPE, residual) == float("inf")


@pytest.mark.parametrize("ranks_per_node", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_predicted_memory_is_that_of_an_optimizer(ranks, ranks_per_node):
    ranks(2 * ranks_per_node, compare_memory, ranks_per_node)


def compare_bytes(ranks_per_node):
    samples.TIMED = {"cpu": 2048}
    length, job = 1 << 21, Job(torch.device("cpu"), ranks_per_node, lambda _: None)
    formats = [*map(prediction.Format, (1.0, 0.01)), prediction.SLOW_LINKS]
    for sent, cost in samples.sparse_costs(job, length, formats).items():
        weights = [torch.zeros(length >> 11, 256, requires_grad=True) for _ in range(8)]
        options = {**sent._asdict(), "ranks_per_node": ranks_per_node, "overlap_backward": True}
        optimizer = scape.SparseAdamW(weights, **options)
        for _ in range(4):
            sum(each.sum() for each in weights).backward()
            optimizer.step()
        predicted = 2 * cost.value_bytes + cost.mask_bytes
        assert predicted == pytest.approx(optimizer.report()["bytes"], rel=0.05)


@pytest.mark.gloo_only("the model is too large for the emulator")
@pytest.mark.parametrize("ranks_per_node", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_scaled_bytes_are_those_of_a_training(ranks, ranks_per_node):
    ranks(2 * ranks_per_node, compare_bytes, ranks_per_node)
