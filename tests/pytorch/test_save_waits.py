# SPDX-License-Identifier: Apache-2.0
"""No save waits long for a rank that is dead or does something else, and each wait is reported."""

import logging
import os
import signal
import threading
import time
from datetime import timedelta

import pytest
import scape
import torch
import torch.distributed as dist
from checkpointed import Job
from emulated_hosts import enter, hosts, ip
from forking import on_ranks
from scape._comm import long_waits
from scape._comm.communicator import Communicator
from scape._comm.host import mailbox, sockets
from scape._state import lone_saves
from scape._watch import call_order
from scape._watch.call_order import Record
from small_model import Model

pytestmark = pytest.mark.gloo_only("the host does not wait for NCCL")

STEPS = 5  # The next steps have no audit, whose message another call would take for its own.
CALLS = {
    "Checkpoints.save()": lambda job: job.checkpoints.save(job.schedule.last_epoch),
    "deliver()": lambda job: job.optimizer.deliver(),
    "consolidate_state_dict()": lambda job: job.optimizer.consolidate_state_dict(),
}


def be_impatient():
    call_order.STALL_SECONDS, call_order.STORE_SECONDS, long_waits.POLL_SECONDS = 0.05, 30, 0.02


def report_and_stay(root, work, *args):
    """Returns the error of `work`, once all ranks have one. So no exit ends a peer's wait."""
    with pytest.raises(RuntimeError) as caught:
        work(root, *args)
    (root / f"ended{dist.get_rank()}").touch()
    while len([*root.glob("ended*")]) < dist.get_world_size():
        time.sleep(0.01)
    raise caught.value


def one_calls_early(root, call, options):
    """Rank 0 makes the call two steps before the others."""
    be_impatient()
    job = Job(root, "aab", **options).train(0, STEPS, [2])
    if call == "best":
        CALLS[call] = lambda _: best.save(1)
        best = scape.Checkpoints(root / "best", {"model": job.model})
        best.load()
    job.train(STEPS, STEPS + 2 * bool(dist.get_rank()))
    CALLS[call](job)


@pytest.mark.parametrize(
    ("call", "options"),
    [
        *((call, {}) for call in (*CALLS, "best")),
        ("Checkpoints.save()", {"delay": 0}),
        ("Checkpoints.save()", {"overlap_backward": True}),
    ],
    ids=str,
)
def test_a_call_at_different_steps_raises_on_all_ranks(ranks, tmp_path, call, options):
    errors = ranks(2, report_and_stay, tmp_path, one_calls_early, call, options, may_fail=True)
    name = "Checkpoints.save()" if call == "best" else call
    text = f"RuntimeError: scape: rank 0 has called {name} after {STEPS} steps, where rank 1 has"
    assert all(error.startswith(text) for error in errors), errors


def one_delivers_first(root):
    be_impatient()
    job = Job(root, "aab").train(0, STEPS, [2])
    if dist.get_rank() == 0:
        job.optimizer.deliver()
    job.checkpoints.save(STEPS)


def test_different_calls_at_one_step_raise_on_all_ranks(ranks, tmp_path):
    for error in ranks(3, report_and_stay, tmp_path, one_delivers_first, may_fail=True):
        assert "deliver()" in error and "Checkpoints.save()" in error


@on_ranks(2)
def test_a_slow_rank_causes_no_error_and_counts_as_a_wait(tmp_path):
    be_impatient()
    long_waits.LONG_SECONDS, lone_saves.PATIENCE_SECONDS, pause = 0.1, 0, 0.3
    job = Job(tmp_path).train(0, STEPS, [2])
    job.checkpoints.load()  # The records of later steps stay in the store.
    for step, (name, call) in enumerate(CALLS.items(), 2):
        job.train(step, step + 1)
        before = job.optimizer.report()["total_wait_ms"]
        if dist.get_rank() == 1:
            while not (tmp_path / name).exists():
                time.sleep(0.01)
            time.sleep(pause)
        else:
            handler = logging.Handler()
            handler.addFilter(lambda record, name=name: f"in {name}, which" in record.getMessage())
            handler.emit = lambda _, name=name: (tmp_path / name).touch()
            logging.getLogger("scape").handlers = [handler]
        call(job)
        report = job.train(step, step + 2).optimizer.report()
        if dist.get_rank() == 0 and name != "deliver()":
            assert report["total_wait_ms"] - before >= report["wait_ms"] - 1 > 1e3 * pause
    job.checkpoints.wait()


def test_only_a_record_that_has_passed_a_call_contradicts_it():
    own = Record(5, ((4, "save"), (5, "save"), (5, "save")))
    for fitting in (
        Record(4),
        Record(5, own.calls[:2]),
        Record(5, (*own.calls, (5, "wait"))),
        Record(7, (*own.calls, (6, "save"))),
        Record(6 + call_order.KEPT_STEPS),
    ):
        assert own.contradiction(fitting) is None
    assert own.contradiction(Record(6, own.calls[:2])) == ("save", "gone on to the next step")
    assert own.contradiction(Record(5, ((5, "deliver"),))) == ("save", "called deliver")


class Wide(Model):
    def __init__(self):
        super().__init__()
        self.idle = torch.nn.Parameter(torch.zeros(1024, 1024))


def harmed_in_mid_transfer(root, call, harm, victim):
    """Each rank is a host. Returns the seconds from the harm to this rank's error."""
    rank, is_cut = dist.get_rank(), harm == "cut"
    enter(rank)
    os.environ["GLOO_SOCKET_IFNAME"] = "wire"
    everyone = dist.new_group(timeout=timedelta(minutes=2))
    group = dist.new_group(timeout=timedelta(seconds=6 if is_cut else 120))
    options = {"process_group": group, "save_mean_residual": call == "state_dict", "damping": 0}
    if in_flight := call.startswith("in flight"):
        options |= {"delay_start": 1, "density": 0.4, "wire": "float32"}
    job = Job(root, "abc", make=Wide, ramp_steps=0, delay=int(in_flight), **options)
    job.train(0, 1)
    checkpoints = scape.Checkpoints(job.folder, job.state, process_group=everyone)
    checkpoints.load()
    dist.barrier(group)

    def written():
        return sum(each.state.written for each in sockets.connections("gloo").values())

    def do_harm(before):
        end = time.monotonic() + 1
        while written() < before + 500_000 and time.monotonic() < end:
            time.sleep(0.01)
        (root / "harmed").write_text(repr(time.monotonic()))
        if is_cut:
            return ip(rank, "link set wire down")
        os.kill(os.getpid(), signal.SIGKILL)

    if rank == victim:
        threading.Thread(target=do_harm, args=[written()], daemon=True).start()
    try:
        if call == "save":
            checkpoints.save(1)
            checkpoints.wait()
        elif call != "consolidate":
            job.train(1, 1 + in_flight)
            with pytest.warns(UserWarning, match="a failed step's state"):
                job.optimizer.state_dict()
            job.optimizer.step()
        else:
            job.optimizer.consolidate_state_dict()
    except scape.PeerError:
        seconds = time.monotonic() - float((root / "harmed").read_text())
        (root / f"seconds{rank}").write_text(repr(seconds))
    while len([*root.glob("seconds*")]) < dist.get_world_size() - (not is_cut):
        time.sleep(0.01)
    os._exit(0)


@pytest.mark.parametrize(
    ("call", "harm", "count", "victim"),
    [
        ("consolidate", "kill", 2, 1),
        *(
            pytest.param(*case, marks=pytest.mark.slow)
            for case in (
                ("consolidate", "kill", 2, 0),
                ("consolidate", "kill", 3, 2),
                ("state_dict", "kill", 2, 1),
                ("in flight", "kill", 2, 1),
                ("save", "kill", 2, 1),
                ("consolidate", "cut", 2, 1),
                ("save", "cut", 2, 1),
            )
        ),
    ],
)
def test_a_loss_in_mid_transfer_ends_the_others_soon(ranks, tmp_path, call, harm, count, victim):
    with hosts(count, "10mbit"):
        ranks(count, harmed_in_mid_transfer, tmp_path, call, harm, victim, may_fail=True)
    seconds = [float(file.read_text()) for file in tmp_path.glob("seconds*")]
    assert len(seconds) == count - (harm == "kill") and max(seconds) < 30


def dies_in_mid_message(root, sender):
    """Rank 1 dies while a long message travels one way. A short one has come the other way."""
    enter(rank := dist.get_rank())
    os.environ["GLOO_SOCKET_IFNAME"], mailbox.NEAR_SECONDS = "wire", 0
    comm = Communicator(dist.new_group(timeout=timedelta(minutes=2)), torch.device("cpu"))
    comm.connect(pairwise=True)
    long, short = memoryview(bytearray(mailbox.EAGER_BYTES)), memoryview(bytearray(1))
    sent, targets = [short] * 2, [short] * 2
    (sent if rank == sender else targets)[1 - rank] = long
    wait, begin = comm.start_on_host("test", sent, targets), time.monotonic()
    if rank == 1:
        time.sleep(0.5)
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(scape.PeerError):
        wait()
    (root / "seconds").write_text(repr(time.monotonic() - begin))
    os._exit(0)


@pytest.mark.parametrize("sender", [0, 1])
def test_a_wait_ends_soon_after_a_death_in_mid_message(ranks, tmp_path, sender):
    with hosts(2, "10mbit"):
        ranks(2, dies_in_mid_message, tmp_path, sender, may_fail=True)
    assert float((tmp_path / "seconds").read_text()) < 30
