# SPDX-License-Identifier: Apache-2.0
"""Pauses, preemptions and restarts lose no progress, and no failure is repeated for ever."""

import logging
import os
import re
import resource
import signal
import time
from contextlib import contextmanager
from types import SimpleNamespace

import machine
import pytest
import scape
import torch
from fleet import Fleet, Lighthouse, loss_of, network, train, until, weights_of
from forking import need_gpus
from scape._comm.host.trust import Secret
from scape.integrations.torchft import Membership, delegate
from scape.integrations.torchft import _beacon as beacon
from scape.integrations.torchft import _lighthouse as client
from scape.integrations.torchft import _lookout as lookout
from scape.integrations.torchft import _retries as retries
from scape.integrations.torchft._report import Report

DELAYED = {"delay": 1, "delay_start": 2, "overlap_backward": True}
slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(lookout, "RETURN_SECONDS", 0)
    monkeypatch.setattr(delegate, "QUORUM_SECONDS", 1)
    monkeypatch.setattr(retries, "PAUSE_SECONDS", 0.005)


def notes_in(page):
    """Signs the notes of a status page, and reads them."""
    signed = re.sub(r"scape (.*?)(?=: seen)", lambda m: client.signed_note(m[1], Secret()), page)
    return client.notes_in(signed, Secret())


def script(replica, log, *, loads=0, epoch=10**9, options=None, in_step=None, **arguments):
    """Trains in epochs from a checkpoint of step `loads`, and logs whether it can save."""

    def build():
        model = network().to(machine.device())
        how = {"model": model, "ramp_steps": 0, "ranks_per_node": ranks, **(options or {})}
        return model, scape.SparseAdamW(model.parameters(), **how)

    def count_as_one_training():
        """The replicas' states stand for checkpoints of one training."""
        optimizer._training.lineage = optimizer._training.lineage._replace(training=1)

    def take_step(step):
        count_as_one_training()
        loss_of(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()

    logging.getLogger("scape").addFilter(lambda r: log(event="log", text=r.getMessage()) or True)
    ranks = torch.distributed.get_world_size()
    model, optimizer = build()
    if loads:
        for step in range(loads):
            take_step(step)
        saved = model.state_dict(), optimizer.state_dict()
        model, optimizer = build()
        model.load_state_dict(saved[0]), optimizer.load_state_dict(saved[1])
    count_as_one_training()
    member = Membership(optimizer, **arguments)
    signal.signal(signal.SIGTERM, lambda *_: member.leave())
    total = member.step // epoch * epoch
    while not member.left:
        for step in member.steps(total := total + epoch):
            with member.attempt():
                if in_step:
                    in_step(replica, member)
                take_step(step)
                place = {"step": step, "rank": member.rank, "size": member.size}
                log(event="step", weights=weights_of(model).sum().item(), schedule=0, **place)
            time.sleep(replica.pause)
    if saves := member.group is not None:
        optimizer.consolidate_state_dict()
        saves = member.rank == 0
        if saves and ranks == 1:
            saved = optimizer.state_dict()
            build()[1].load_state_dict(saved)
    log(event="end", saves=saves, step=member.step, lost=member.lost)
    member.close()


def wait_for_warning(replica, text):
    until(lambda: any(text in e.text for e in replica.events("log")), f"it warns of '{text}'")


def last_step(replica):
    return replica.events("step")[-1].step


# A run that is away


def test_newcomers_wait_for_a_paused_run(fleet):
    a = fleet.start(script=script)
    fleet.together(a, steps=12)
    a.send(signal.SIGSTOP)
    reached, b = last_step(a), fleet.start(script=script, loads=3)
    wait_for_warning(b, "is paused")
    c = fleet.start(script=script)
    a.send(signal.SIGCONT)
    fleet.together(a, b, c)
    assert min(b.events("step")[0].step, c.events("step")[0].step) > reached


@slow
def test_newcomers_start_once_the_paused_run_is_killed(fleet):
    a = fleet.start(script=script)
    fleet.together(a, steps=12)
    a.send(signal.SIGSTOP)
    wait_for_warning(b := fleet.start(script=script), "is paused")
    a.send(signal.SIGKILL)
    fleet.together(b)


def fail_on_flag(replica, _):
    if replica.flag.value:
        replica.flag.value = 0
        fail()


@contextmanager
def forgotten_run(tmp_path):
    """Yields a fleet and its paused replica, of which the restarted Lighthouse does not know."""
    lighthouse = Lighthouse()
    with Fleet(lighthouse, tmp_path) as fleet:
        with lighthouse:
            a = fleet.start(script=script, loads=200, in_step=fail_on_flag)
            fleet.together(a)
            a.send(signal.SIGSTOP)
        with lighthouse:
            yield fleet, a


def test_runs_that_a_restarted_lighthouse_has_parted_merge_into_the_further(tmp_path):
    with forgotten_run(tmp_path) as (fleet, a):
        b, c = (fleet.start(script=script, pause=0.3) for _ in range(2))
        fleet.together(b, c, steps=1)
        a.send(signal.SIGCONT)
        fleet.together(a, b, c, steps=1)
        wait_for_warning(b, "is dropped")
    assert last_step(b) > 200


@slow
def test_a_second_run_of_another_name_does_not_expel_the_first(tmp_path):
    with forgotten_run(tmp_path) as (fleet, a):
        fleet.together(b := fleet.start(script=script, run="other"), steps=1)
        a.flag.value = 1
        a.send(signal.SIGCONT)
        wait_for_warning(a, "another run")
        b.send(signal.SIGKILL)
        fleet.together(a, steps=1)


def leave_and_linger(_, member):
    member.leave()
    member.close = signal.pause


def finish_and_linger(replica, member):
    while member.sync(done=True):
        pass
    replica.flag.value = 1
    signal.pause()


@slow
def test_the_end_of_a_shorter_second_run_does_not_end_the_first(tmp_path):
    with forgotten_run(tmp_path) as (fleet, a):
        b = fleet.start(script=script, in_step=finish_and_linger)
        until(lambda: b.flag.value, "it has finished")
        a.flag.value = 1
        a.send(signal.SIGCONT)
        wait_for_warning(a, "waiting for a new group")
        time.sleep(1)  # so that a round is likely to show both
        b.send(signal.SIGKILL)
        fleet.together(a, steps=1)


@slow
def test_the_first_run_saves_though_a_second_saves(tmp_path):
    with forgotten_run(tmp_path) as (fleet, a):
        b = fleet.start(script=script, in_step=leave_and_linger)
        assert b.outcome().saves
        a.send(signal.SIGTERM), a.send(signal.SIGCONT)
        expect_one_save([a], 200)


@pytest.mark.parametrize(
    ("port", "formed", "saved", "is_behind"),
    [(3, 0, 0, True), (3, 0, 9, True), (3, 0, 60, False), (3, 48, 0, False), (2, 0, 0, False)],
)
def test_only_a_group_that_began_anew_is_behind(port, formed, saved, is_behind):
    name = f"127.0.0.1,1,{port}"
    notes = notes_in(f"scape group 1 {formed} {name}: seen 1s ago scape left {name} {saved}: seen")
    assert notes.is_behind([Report("a@127.0.0.1", place=0, ports=[1, 2], step=50)]) == is_behind


def test_how_long_a_lookout_waits(monkeypatch):
    clock, run = SimpleNamespace(now=0.0), beacon.Beacon("127.0.0.1", Secret(), bool)
    monkeypatch.setattr(lookout, "time", SimpleNamespace(monotonic=lambda: clock.now))
    name = Report("a@127.0.0.1", ports=run.ports).beacon
    page = f"scape group 2 0 {name}: seen 0.5s ago"
    calls = SimpleNamespace(outages=0, notes=lambda: notes_in(page))

    def waits(each, seconds):
        clock.now += seconds
        return each.must_wait([Report("b@127.0.0.1")])

    def be_silent(*_):
        raise TimeoutError

    near, far, late = (lookout.Lookout(calls, 10) for _ in range(3))
    with monkeypatch.context() as patch:
        patch.setattr(beacon, "_connect", be_silent)
        assert waits(far, 0)
        page = f"scape group 2 0 {name}: seen 51s ago"
        assert not waits(far, 51)
        page = f"scape group 2 0 {name}: seen 1s ago scape left {name} 7: seen 1s ago"
        assert not waits(late, 0)
    run.open()
    page = f"scape group 2 0 {name}: seen 1000s ago scape group 1 0 127.0.0.1,0,0: seen 1s ago"
    assert waits(near, 0)
    page = ""  # a restart
    assert waits(near, 1000)
    run.close()
    until(lambda: not waits(near, 2), "it has noticed the end")


# Resuming


def test_a_checkpoint_of_a_later_epoch_may_start_second(fleet):
    a = fleet.start(script=script, epoch=10, pause=0.2)
    fleet.together(a, steps=1)
    b = fleet.start(script=script, epoch=10, loads=205)
    fleet.together(a, b, steps=1)
    assert b.events("step")[0].step >= 205


@slow
def test_newcomers_join_between_two_epochs(fleet):
    a = fleet.start(script=script, epoch=1)
    fleet.together(a, steps=8)
    fleet.together(a, *(fleet.start(script=script, epoch=1, loads=at) for at in (0, 2)))


# Preemption


def expect_one_save(replicas, step, is_whole=True):
    ends = [replica.outcome() for replica in replicas]
    assert [end.event for end in ends] == ["end"] * len(ends), ends
    (end,) = (end for end in ends if end.saves)
    assert end.step >= step - 1 and (end.lost == []) == is_whole


def preempt(tmp_path, order, is_down=False, gpus=(None,) * 3, **how):
    with Lighthouse(len(gpus)) as lighthouse, Fleet(lighthouse, tmp_path) as fleet:
        replicas = [fleet.start(script=script, options=DELAYED, gpu=gpu, **how) for gpu in gpus]
        fleet.together(*replicas, steps=5)
        step = last_step(replicas[0])
        if is_down:
            lighthouse.process.kill()
        if order == "after a kill":
            (killed := replicas.pop(0)).send(signal.SIGKILL)
            killed.processes[0].join()
        for replica in replicas:
            replica.send(signal.SIGTERM)
            if order == "in turn":
                replica.outcome()
        expect_one_save(replicas, step, is_whole=order != "after a kill")


@pytest.mark.parametrize(
    ("order", "is_down"),
    [
        ("in turn", False),
        ("at once", True),
        pytest.param("in turn", True, marks=slow),
        pytest.param("after a kill", False, marks=slow),
    ],
)
def test_the_last_to_leave_saves_without_a_quorum(tmp_path, order, is_down):
    preempt(tmp_path, order, is_down)


@slow
def test_the_last_node_to_leave_saves(tmp_path):
    preempt(tmp_path, "in turn", True, gpus=(None,) * 2, ranks=2)


@pytest.mark.gpu_only
def test_the_last_gpu_to_leave_saves(tmp_path, device_type):
    need_gpus(2)
    preempt(tmp_path, "in turn", True, gpus=(0, 1))


@slow
def test_an_outdated_replica_does_not_save_over_the_last(fleet):
    a, b = fleet.start(script=script), fleet.start(script=script)
    fleet.together(a, b)
    a.send(signal.SIGSTOP)
    fleet.together(b, steps=12)
    b.send(signal.SIGTERM)
    assert b.outcome().saves
    a.send(signal.SIGTERM), a.send(signal.SIGCONT)
    assert not a.outcome().saves


def leave_for_a_newcomer(replica, member):
    if member.step == 3:
        until(member._wants_change, "a newcomer waits")
        member.leave()


@slow
def test_a_replica_whose_successor_is_refused_saves(fleet):
    a = fleet.start(script=script, in_step=leave_for_a_newcomer)
    until(lambda: a.events("step"), "it trains")
    fleet.start(script=script, options={"wire": "float8"})
    expect_one_save([a], 4)


# Limits


def fail(*_):
    raise scape.PeerError("scape: this step always fails")


def test_a_step_that_always_fails_ends_the_replica(fleet):
    text = fleet.start(script=script, in_step=fail).outcome().text
    assert text.startswith("RuntimeError") and "times in a row at step 0" in text


def with_late_plans(replica, log, **arguments):
    """A round in which all have probed arrives as if after 5 s."""
    connect = client.LighthouseClient

    def slow_client(*how):
        def quorum(name, patience, data):
            found = real.quorum(name, patience, data=data)
            reports = client.round_of(found.participants, 0, Secret()).reports
            if all(report.probed for report in reports) and patience.total_seconds() < 5:
                raise TimeoutError
            return found

        real = connect(*how)
        return SimpleNamespace(quorum=quorum, heartbeat=real.heartbeat)

    client.LighthouseClient = slow_client
    script(replica, log, **arguments)


def test_a_late_round_does_not_lose_its_plan(fleet):
    fleet.together(fleet.start(script=script), fleet.start(script=with_late_plans), steps=1)


def time_out(_, member):
    seconds = member.group._get_backend(torch.device("cpu")).options._timeout.total_seconds()
    if seconds < 6:
        time.sleep(seconds)
        fail()


@slow
def test_a_timeout_that_is_too_short_doubles(fleet):
    fleet.together(a := fleet.start(script=script, in_step=time_out, timeout=3))
    wait_for_warning(a, "is now 6 s")


def with_few_files(replica, log, is_hard, **arguments):
    few = len(os.listdir("/proc/self/fd")) + 20
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (few, few if is_hard else hard))
    train(replica, log, **arguments)


def test_a_low_limit_on_open_files_is_raised_or_refused(fleet):
    a, b = (fleet.start(script=with_few_files, is_hard=is_hard) for is_hard in (True, False))
    assert "ulimit -n" in a.outcome().text and not a.events("started")
    fleet.together(b)


def test_a_replica_that_starts_after_the_last_step_warns(tmp_path):
    with Lighthouse() as lighthouse, Fleet(lighthouse, tmp_path) as fleet:
        first = fleet.start(steps=12)
        assert first.outcome().step == 12
        first.processes[0].join()
        late = fleet.start(script=script)
        fleet.together(late)
        assert any("has ended at step 12" in e.text for e in late.events("log"))
