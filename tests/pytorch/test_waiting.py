# SPDX-License-Identifier: Apache-2.0
"""What a job shows of its waits. tests/optim/test_step_times.cpp has the clock's arithmetic."""

import logging
import threading
import time
import weakref
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import mlp, ours, train
from regrouping import connect
from scape._comm import long_waits

UNDELAYED = {"damping": 8, "ramp_steps": 0}
DELAYED = {**UNDELAYED, "delay": 1}
CASES = [UNDELAYED, DELAYED, {**DELAYED, "overlap_backward": True}]


def one_rank_sleeps(options):
    """A busy machine may make the other rank later still, so it repeats with a longer sleep."""
    model = mlp()
    optimizer = ours(model, options)
    train(model, optimizer, range(2))
    for seconds in (0.1 * 2**i for i in range(9)):
        optimizer.deliver()
        time.sleep(seconds * dist.get_rank())
        train(model, optimizer, [2])
        optimizer.deliver()
        if (report := optimizer.report())["late_rank"] == 1 and report["late_ms"] > 50:
            return report
    raise AssertionError(report)


@pytest.mark.parametrize("options", CASES, ids=str)
def test_the_report_names_a_late_rank(ranks, options):
    first, late = ranks(2, one_rank_sleeps, options)
    assert first["late_ms"] == late["late_ms"]
    assert first["total_wait_ms"] >= first["wait_ms"] > 0
    assert 0 < late["link_mbit_per_s"] * late["transfer_ms"] * 1000 / 8 <= late["bytes"]


def one_rank_stalls(folder, standalone):
    """Rank 2 steps only once rank 0 has logged that it waits for it alone."""
    model, lines = mlp(), []
    optimizer = ours(model, UNDELAYED, process_group=connect(range(3)) if standalone else None)
    train(model, optimizer, range(3))

    def note(record):
        lines.append(record.getMessage())
        (folder / f"told{dist.get_rank()}").touch()

    if dist.get_rank() == 0:
        while not (folder / "begun").exists():
            time.sleep(0.01)
        logging.getLogger("scape").addFilter(note)
        long_waits.LONG_SECONDS = 1
    elif dist.get_rank() == 1:
        (folder / "begun").touch()
    while dist.get_rank() == 2 and not (folder / "told0").exists():
        time.sleep(0.01)
    train(model, optimizer, [3])
    return lines


@pytest.mark.gloo_only("the host does not wait for NCCL")
@pytest.mark.parametrize("standalone", [False, True])
def test_a_long_wait_is_logged_while_it_lasts_and_when_it_ends(ranks, tmp_path, standalone):
    during, after, *_ = ranks(3, one_rank_stalls, tmp_path, standalone)[0]
    assert during.startswith("scape: rank 0 has waited") and "2; a rank is late" in during
    assert after.startswith("scape: rank 0's wait for rank") and "2 has ended after" in after
    assert "0, " not in during


@pytest.mark.parametrize("seconds, lines", [(9, 0), (10.5, 1), (60, 0)])
def test_a_rank_that_was_suspended_blames_no_peer(seconds, lines):
    with mock.patch.multiple(long_waits, time=mock.DEFAULT, log=mock.DEFAULT) as mocks:
        mocks["time"].monotonic.side_effect = [0, seconds]
        long_waits.Wait(lambda: (0, [1])).check()
    assert mocks["log"].warning.call_count == lines


@pytest.mark.gloo_only("no device takes part")
@on_ranks(1)
def test_the_watching_thread_keeps_no_wait_that_has_ended():
    checked = threading.Event()
    with mock.patch.object(long_waits.Wait, "check", lambda _: checked.set()):
        wait = long_waits.Wait(lambda: (0, []))
        with wait:
            checked.wait()
        ended = weakref.ref(wait)
        del wait
    assert ended() is None


@pytest.mark.gloo_only("the emulator has no profiler")
@pytest.mark.skipif(torch.__version__ < "2.8", reason="the profiler sees only its own thread")
@on_ranks(2)
def test_a_trace_has_the_phases_the_transfer_and_the_wait():
    model = mlp()
    optimizer = ours(model, DELAYED)
    everywhere = torch.profiler._ExperimentalConfig(profile_all_threads=True)
    with torch.profiler.profile(experimental_config=everywhere) as profile:
        train(model, optimizer, range(2))
        optimizer.deliver()
    names = "collect", "hand_over", "transfer", "update_delayed", "messages", "wait"
    assert {f"scape::{name}" for name in names} <= {event.name for event in profile.events()}
