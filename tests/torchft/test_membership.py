# SPDX-License-Identifier: Apache-2.0
"""Replicas that are started, killed, stopped and cut off while the others train."""

import gc
import os
import signal
import threading
import time
from pathlib import Path

import lost_peers
import pytest
import scape
import torch
from fleet import (
    HEARTBEAT_SECONDS,
    Fleet,
    Lighthouse,
    free_port,
    listening,
    loss_of,
    network,
    schedule_of,
    until,
    weights_of,
)
from forking import need_gpus
from scape.integrations.torchft import Membership, membership
from scape.integrations.torchft import _lookout as lookout
from scape.integrations.torchft import network as sockets

SHORT = 4  # seconds, for the tests that wait for the timeout
DELAYED = {"delay": 1, "delay_start": 2, "overlap_backward": True}


def started(fleet, count, **arguments):
    """One after the other, so that their ranks are in this order."""
    replicas = []
    for _ in range(count):
        replicas.append(fleet.start(**arguments))
        fleet.together(*replicas, steps=1)
    return replicas


def steps_lost(replica):
    steps = [event.step for event in replica.events("step")]
    return max(before + 1 - after for before, after in zip(steps, steps[1:]))


@pytest.mark.parametrize("options", [{}, DELAYED], ids=["plain", "delayed"])
def test_the_first_replica_is_killed_and_replaced(fleet, options):
    a, b, c = started(fleet, 3, options=options)
    a.send(signal.SIGKILL)
    fleet.together(b, c)
    assert b.events("changed")[-1].lost == [0]
    d = fleet.start(options=options)
    fleet.together(b, c, d)
    assert d.events("step")[0].step > 0
    assert steps_lost(b) <= 2


@pytest.mark.gpu_only
@pytest.mark.parametrize(
    "how", [{}, {"options": DELAYED}, {"ranks": 2, "fsdp": True}], ids=["plain", "delayed", "fsdp2"]
)
def test_gpus_are_lost_and_replaced(fleet, device_type, capfd, how):
    ranks = how.get("ranks", 1)
    need_gpus(3 * ranks)
    with lost_peers.expected(capfd):
        a, b, c = (fleet.start(gpu=i * ranks, **how) for i in range(3))
        fleet.together(a, b, c)
        a.send(signal.SIGKILL)
        fleet.together(b, c)
        d = fleet.start(gpu=0, **how)
        fleet.together(b, c, d)
        b.send(signal.SIGTERM)
        assert b.outcome().left
        fleet.together(c, d)


def test_a_stopped_replica_is_dropped_and_comes_back(fleet):
    a, b, c = started(fleet, 3)
    b.send(signal.SIGSTOP)
    fleet.together(a, c, steps=5)
    changes = len(a.events("changed"))
    b.send(signal.SIGCONT)
    fleet.together(a, b, c)
    assert all(change.lost == [] for change in a.events("changed")[changes:])
    assert steps_lost(a) <= 1


def test_a_replica_listens_only_where_it_reaches_the_lighthouse(fleet):
    a, _ = started(fleet, 2, options=DELAYED)
    assert {found and found[0] for found in listening(a.processes[0].pid)} == {"127.0.0.1"}


@pytest.mark.parametrize("variable", ["SCAPE_SECRET", "SCAPE_JOB"])
def test_a_replica_of_another_job_gets_nothing_and_costs_nothing(fleet, monkeypatch, variable):
    a, b = started(fleet, 2)
    changes = len(a.events("changed"))
    monkeypatch.setenv(variable, "another")
    stranger = fleet.start()
    assert "refused: its SCAPE_SECRET or SCAPE_JOB" in stranger.outcome().text
    fleet.together(a, b)
    assert not stranger.events("changed") and len(a.events("changed")) == changes


def test_the_secret_in_code_overrides_the_variable(fleet, monkeypatch):
    a = fleet.start(secret="ours")
    monkeypatch.setenv("SCAPE_SECRET", "ours")
    b = fleet.start()
    monkeypatch.setenv("SCAPE_SECRET", "another")
    fleet.together(a, b, fleet.start(secret="ours"))


def hang_on_request(replica, _):
    while replica.flag.value:
        time.sleep(0.05)


def test_a_replica_that_hangs_is_dropped_though_its_threads_live(fleet):
    a, b = started(fleet, 2, timeout=SHORT, before_step=hang_on_request)
    a.flag.value = 1
    fleet.together(b)
    a.flag.value = 0
    fleet.together(a, b)


def test_of_two_halves_only_that_with_the_lighthouse_trains(fleet):
    proxy = fleet.proxy()
    near = started(fleet, 2, timeout=SHORT)
    far = [fleet.start(lighthouse=proxy.address, timeout=SHORT) for _ in range(2)]
    fleet.together(*near, *far)
    proxy.cut()
    fleet.together(*near)
    since = time.monotonic()
    time.sleep(SHORT)
    assert all(replica.events("step")[-1].time < since for replica in far)
    proxy.mend()
    fleet.together(*near, *far)


@pytest.mark.slow
def test_halves_that_lose_the_lighthouse_in_turn_never_train_at_once(fleet, monkeypatch):
    monkeypatch.setattr(lookout, "SILENT_TIMEOUTS", 1)
    proxies = fleet.proxy(), fleet.proxy()
    a, b = (fleet.start(lighthouse=proxy.address, timeout=SHORT) for proxy in proxies)
    fleet.together(a, b)
    proxies[1].cut()
    fleet.together(a)
    since = time.monotonic()
    proxies[0].cut()
    proxies[1].mend()
    fleet.together(b)
    first = next(event for event in b.events("step") if event.time > since)
    assert a.events("step")[-1].time < first.time
    proxies[0].mend()
    fleet.together(a, b)


def test_replicas_that_reach_the_lighthouse_but_not_each_other(fleet, monkeypatch):
    a, b = started(fleet, 2)
    probe = sockets.unreachable
    monkeypatch.setattr(sockets, "unreachable", lambda stores, _: [*stores][:1])
    c = fleet.start()
    monkeypatch.setattr(sockets, "unreachable", probe)
    changes = len(a.events("changed"))
    until(lambda: len(a.events("changed")) > changes, "the others have tried")
    fleet.together(a, b)
    assert not c.events("step")


@pytest.mark.slow
def test_training_pauses_while_the_lighthouse_is_down(tmp_path):
    lighthouse = Lighthouse(min_replicas=2)
    with Fleet(lighthouse, tmp_path) as fleet:
        with lighthouse:
            a, b = fleet.start(timeout=SHORT), fleet.start(timeout=SHORT)
            fleet.together(a, b)
        until(lambda: time.monotonic() - a.events("step")[-1].time > 1, "they pause")
        with lighthouse:
            fleet.together(a, b)
            b.send(signal.SIGKILL)
            time.sleep(SHORT + HEARTBEAT_SECONDS)
            fleet.together(a, fleet.start(timeout=SHORT))
    assert {event.size for event in a.events("step")} == {2}
    assert steps_lost(a) <= 1


def test_unlike_newcomers_are_refused_by_name(fleet):
    a, b = started(fleet, 2, run="first")
    for arguments, name in (
        ({"run": "second"}, "run is 'second' here and 'first'"),
        ({"run": "first", "ranks": 2}, "the number of ranks per replica is 2 here and 1"),
        ({"run": "first", "steps": 10}, "the total of steps() is 10 here"),
        ({"run": "first", "width": 8}, "0.weight"),
        ({"run": "first", "options": {"wire": "float8"}}, "wire"),
    ):
        text = fleet.start(**arguments).outcome().text
        assert text.startswith("ValueError") and name in text
        fleet.together(a, b)
    assert steps_lost(a) == 0
    assert all(change.lost == [] for change in a.events("changed"))


def test_a_newcomer_that_dies_while_it_joins(fleet, monkeypatch):
    a, b = started(fleet, 2)
    for name in "connect", "regroup":
        with monkeypatch.context() as patch:
            patch.setattr(membership._frameworks, name, lambda *_, **__: os._exit(0))
            fleet.start().processes[0].join()
        fleet.together(a, b)
    assert steps_lost(a) == 0
    assert all(change.lost == [] for change in a.events("changed"))


def test_coming_and_going_follows_adamw(fleet):
    how = {"options": {"density": 1.0, "wire": "float32", "weight_decay": 0.1}}
    a, b, c = started(fleet, 3, **how)
    a.send(signal.SIGTERM)
    assert a.outcome().left
    fleet.together(b, c)
    b.send(signal.SIGTERM)
    assert b.outcome().left
    c.send(signal.SIGTERM)
    end = c.outcome()

    torch.manual_seed(a.number)
    model = network()
    adamw = torch.optim.AdamW(model.parameters(), 1e-2, (0.9, 0.95), weight_decay=0.1)
    schedule = schedule_of(adamw)
    for step in range(end.step):
        loss_of(model, step).backward()
        adamw.step(), schedule.step(), adamw.zero_grad()
    torch.testing.assert_close(torch.tensor(end.weights), weights_of(model), rtol=0, atol=1e-6)


def wait_for_company(replica, member):
    if member.size == 1 and not replica.flag.value:
        time.sleep(0.3)
    elif member.step == replica.steps - 1 and replica.number == 2:
        os._exit(0)


@pytest.mark.parametrize(
    "options", [pytest.param({}, marks=pytest.mark.slow), DELAYED], ids=["plain", "delayed"]
)
def test_all_finish_though_one_dies_in_the_last_step(fleet, options):
    how = {"steps": 60, "options": options, "before_step": wait_for_company}
    a, b, _ = (fleet.start(**how) for _ in range(3))
    ends = a.outcome(), b.outcome()
    assert [(end.step, end.left) for end in ends] == [(60, False)] * 2
    assert ends[0].weights == ends[1].weights
    assert a.events("changed")[-1].size == 2 or options


@pytest.mark.parametrize(
    "how", [{"fsdp": True}, {"options": {"ranks_per_node": 2}}], ids=["fsdp2", "nodes"]
)
def test_replicas_of_two_ranks_come_and_go_whole(fleet, how):
    a, b = started(fleet, 2, ranks=2, **how)
    b.send(signal.SIGSTOP)
    fleet.together(a)
    b.send(signal.SIGCONT)
    fleet.together(a, b)
    os.kill(a.processes[1].pid, signal.SIGTERM)
    assert a.outcome(0).left and a.outcome(1).left
    c = fleet.start(ranks=2, **how)
    fleet.together(b, c)
    b.processes[1].kill()
    assert b.outcome().event == "error"
    b.processes[0].join()
    fleet.together(c)


def resources():
    gc.collect()
    for thread in threading.enumerate():
        if thread.name == "scape-watch":  # It ends at its next look at the waits.
            thread.join(10)
    status = dict(line.split(":") for line in Path("/proc/self/status").read_text().splitlines())
    waiters = sum(thread.name == "scape-wait" for thread in threading.enumerate())
    return {
        "threads": int(status["Threads"]) - waiters,
        "waiters": waiters,
        "files": len(os.listdir("/proc/self/fd")),
        "kilobytes": int(status["RssAnon"].split()[0]),
    }


def regroup_often(replica, log, options, **arguments):
    """Every other change follows a failure. Counts once after 10 changes, and always after 60."""
    model = network(2048)
    optimizer = scape.SparseAdamW(model.parameters(), model=model, ramp_steps=0, **options)
    member, changes = Membership(optimizer, **arguments), 0
    while True:
        if member.sync() and member.size == 2 and (changes := changes + 1) in (10, 60):
            due = changes
        elif member.size == 2 and changes in (10, 60) and due:
            time.sleep(0.2)
            log(event="count", **resources())
            due = changes == 60
        elif member.size == 2 and replica.number == 0 and changes < 60 and member.step % 3 == 0:
            if changes % 2:
                scape._comm.standalone.close(member.group)
            else:
                member._delegate.wants_change = True
        with member.attempt():
            loss_of(model, member.step).backward()
            optimizer.step()
            optimizer.zero_grad()


@pytest.mark.parametrize(
    "options", [{}, pytest.param(DELAYED, marks=pytest.mark.slow)], ids=["plain", "delayed"]
)
def test_fifty_changes_leak_nothing(fleet, options):
    def check(replica):
        until(lambda: len(replica.events("count")) >= 2 or replica.events("error"), "it counts")
        before, after, *_ = replica.events("count")
        print(before, after)
        assert after.waiters <= 4
        assert after.kilobytes - before.kilobytes < 4000  # one optimizer has 1000

        def is_clean():
            last = replica.events("count")[-1]
            return last.threads <= before.threads and last.files <= before.files

        # A wait that a failure has cut off in mid-message holds gloo's files until the timeout.
        until(is_clean, "it has no more threads and files than before")

    replicas = [fleet.start(script=regroup_often, options=options, timeout=40) for _ in range(2)]
    for replica in replicas:
        check(replica)


def linger(replica, log, **arguments):
    model = network()
    optimizer = scape.SparseAdamW(model.parameters(), model=model, ramp_steps=0)
    member = Membership(optimizer, state=[schedule_of(optimizer)], **arguments)
    for step in member.steps(2):
        loss_of(model, step).backward()
        optimizer.step()
    log(event="finished")
    until(lambda: replica.flag.value, "it may end")
    member.close()


def test_a_late_newcomer_does_not_begin_the_run_again(fleet):
    a = fleet.start(script=linger)
    until(lambda: a.events("finished"), "it has finished")
    b = fleet.start(steps=2)
    until(lambda: b.events("started"), "the newcomer is there")
    time.sleep(2)
    a.flag.value = 1
    assert "have finished the run" in b.outcome().text


def save_or_resume(replica, log, path, **arguments):
    model = network()
    optimizer = scape.SparseAdamW(model.parameters(), model=model, ramp_steps=0)
    if resumes := path.exists():
        saved = torch.load(path)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
    member = Membership(optimizer, **arguments)
    for step in member.steps(replica.steps):
        with member.attempt():
            loss_of(model, step).backward()
            optimizer.step()
            if member.size == 2 or resumes:
                member.leave()
    optimizer.deliver()
    optimizer.consolidate_state_dict()
    if member.rank == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, path)
    log(event="end", step=member.step)
    member.close()


def test_replicas_that_all_leave_save_and_are_resumed(fleet, tmp_path):
    how = {"script": save_or_resume, "path": tmp_path / "saved.pt"}
    a, b = fleet.start(**how), fleet.start(**how)
    assert a.outcome().step == b.outcome().step > 0
    assert fleet.start(**how).outcome().step == a.outcome().step + 2


def evaluate(replica, log, **arguments):
    model = network()
    optimizer = scape.SparseAdamW(model.parameters(), model=model, ramp_steps=0)
    member = Membership(optimizer, **arguments)
    with pytest.raises(RuntimeError, match="after the first steps"), member.attempt():
        pass
    for step in member.steps(replica.steps):
        with member.attempt():
            loss_of(model, step).backward()
            optimizer.step()
            if member.size == 2 and replica.number == 1:
                os._exit(0)
            torch.distributed.all_reduce(torch.ones(1), group=member.group)
            if member.lost:
                member.leave()
    log(event="end")
    member.close()


def test_a_loss_in_a_collective_of_the_script_ends_only_the_attempt(fleet):
    a, _ = fleet.start(script=evaluate), fleet.start(script=evaluate)
    assert a.outcome().event == "end"


def refusals():
    optimizer, texts = scape.SparseAdamW(network().parameters(), ramp_steps=0), []
    nobody = f"http://127.0.0.1:{free_port()}"
    for arguments in (
        {"optimizer": torch.optim.AdamW(network().parameters())},
        {"lighthouse": "127.0.0.1:29510"},
        {"run": 1},
        {"timeout": 0},
        {"state": [3]},
        {"state": schedule_of(optimizer)},
        {"address": "0.0.0.0"},
        {},
    ):
        with pytest.raises((TypeError, ValueError, ConnectionError)) as caught:
            Membership(**{"optimizer": optimizer, "lighthouse": nobody, "timeout": 1, **arguments})
        texts.append(f"{caught.type.__name__} {str(caught.value).split()[1]}")
    return texts


@pytest.mark.gloo_only("checks arguments")
def test_bad_arguments_are_named(ranks):
    assert ranks(1, refusals)[0] == [
        *("TypeError optimizer", "ValueError lighthouse", "TypeError run", "ValueError timeout"),
        *("TypeError state[0]", "TypeError state", "ValueError address", "ConnectionError no"),
    ]
