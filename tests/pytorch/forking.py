# SPDX-License-Identifier: Apache-2.0
"""Runs tests on real processes, forked so that they need not import torch again.

A test that uses the fixture `ranks` or `device_type` has a case `cpu`, over gloo, and a case
`cuda`, over NCCL with one GPU per rank, or with all ranks on the only GPU. The marks `gloo_only`
and `gpu_only` leave one out. A test whose whole body runs on the ranks uses `on_ranks`.
Each suite's conftest.py imports the fixtures and hooks from here.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import gc
import inspect
import io
import multiprocessing
import os
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import case_rules
import machine
import pytest
import torch
import torch._dynamo  # optimizers do, which takes seconds on each rank
import torch.distributed as dist

EXAMPLES = Path(__file__).parents[2] / "examples" / "pytorch"
TIMEOUT = datetime.timedelta(minutes=5)
GRACE_SECONDS = 20  # for NCCL's ranks to answer after one has failed, and to end after all have

sys.path.append(str(EXAMPLES))
torch.set_num_threads(1)  # no threads yet, so that forking is safe
# torch replaces its thread pool at the first use after a fork, without a lock. Autograd's threads
# start together, and one that finds no pool aborts the process.
os.register_at_fork(after_in_child=lambda: torch.set_num_threads(1))
# gloo's thread spins while a thread that it has preempted holds a lock. Under this policy, a thread
# that wakes up preempts no other. Some containers refuse it.
with contextlib.suppress(OSError):
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


class Failure(str):
    """What a rank raised, or how it ended."""


def need_gpus(count: int) -> None:
    if machine.gpu_count() < count:
        pytest.skip(f"needs {count} GPUs")


class Ranks:
    """Calls `function(*args)` on ranks 0, 1, ... and returns what they return, with tensors on the
    CPU. A rank that fails fails the test, or, with `may_fail`, returns a Failure. With
    `share_a_gpu`, ranks on GPUs all use the first one, and their default group is gloo."""

    def __init__(self, folder: Path, device_type: str = "cpu") -> None:
        self.folder, self.device_type = folder, device_type
        self.environment: Callable[[int], dict[str, str]] = lambda rank: {}
        self.share_a_gpu = False

    def __call__(
        self,
        count: int,
        function: Callable[..., Any],
        *args: Any,
        may_fail: bool = False,
        grace: float = GRACE_SECONDS,
    ) -> list[Any]:
        nccl = self.device_type == "cuda"
        if self._shares_over_nccl():
            hosts = {self.environment(rank).get("NCCL_HOSTID", rank) for rank in range(count)}
            if len(hosts) < count:
                pytest.skip("NCCL's shared memory needs a GPU per rank")
        elif nccl:
            need_gpus(1 if self.share_a_gpu else count)
        context = multiprocessing.get_context("fork")
        store = tempfile.mktemp(dir=self.folder)  # made and removed by torch
        processes = {}
        try:
            for rank in range(count):
                receiver, sender = context.Pipe(duplex=False)
                work = (store, rank, count, sender, function, args)
                process = context.Process(target=self._work, args=work)
                process.start()
                sender.close()
                processes[receiver] = process
            answers = self._answers(processes, grace if nccl else None)
            failed = any(isinstance(answer, Failure) for answer in answers)
            if not failed:
                for process in processes.values():
                    process.join(GRACE_SECONDS)
        finally:
            for process in processes.values():  # the next test needs their GPUs
                process.kill()
                process.join()
        assert may_fail or not failed, answers
        return answers

    def _shares_over_nccl(self) -> bool:
        return self.device_type == "cuda" and not self.share_a_gpu and machine.shares_its_gpu()

    @staticmethod
    def _answers(processes: dict[Any, Any], grace: float | None) -> list[Any]:
        """Unlike gloo, NCCL does not tell the others that a rank has ended."""
        answers, timeout = {}, None
        while waiting := [receiver for receiver in processes if receiver not in answers]:
            if not (ready := wait(waiting, timeout)):
                break
            for receiver in ready:
                try:
                    data = io.BytesIO(receiver.recv_bytes())
                    answers[receiver] = torch.load(data, "cpu", weights_only=False)
                except EOFError:
                    process = processes[receiver]
                    process.join()
                    answers[receiver] = Failure(f"ended with exit code {process.exitcode}")
                if isinstance(answers[receiver], Failure):
                    timeout = grace
        late = Failure("still waiting after another rank has failed")
        return [answers.get(receiver, late) for receiver in processes]

    def _work(
        self, store: str, rank: int, count: int, sender: Any, function: Any, args: Any
    ) -> None:
        def send(answer: Any) -> None:
            """By value: send() would share a tensor's memory, which ends with this process."""
            data = io.BytesIO()
            torch.save(answer, data)
            sys.stdout.flush()
            sender.send_bytes(data.getvalue())

        gc.freeze()  # or every collection would visit, and so copy, all of pytest's objects
        try:
            os.environ.update(self.environment(rank))
            if shares := self._shares_over_nccl():
                # NCCL accepts ranks on one GPU if it takes them for different machines. putenv
                # leaves os.environ alone, so scape sees the machines that the test expects.
                os.putenv("NCCL_HOSTID", f"rank{rank}")
                os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
            machine.use(self.device_type, 0 if shares or self.share_a_gpu else rank)
            backend = "gloo" if self.share_a_gpu else machine.BACKENDS[self.device_type]
            dist.init_process_group(backend, f"file://{store}", TIMEOUT, count, rank)
            answer = function(*args)
            if machine.on_gpu():
                torch.cuda.synchronize()  # a kernel's fault fails this test
            send(answer)
        except (Exception, pytest.fail.Exception) as error:
            traceback.print_exc()
            send(Failure(f"{type(error).__name__}: {error}"))
            if machine.on_gpu():  # the others may still be reading this GPU's memory
                time.sleep(2 * GRACE_SECONDS)
            return  # the others have to notice by themselves
        dist.barrier()  # No rank may close its connections while a message is on its way.
        dist.destroy_process_group()


@pytest.fixture
def ranks(tmp_path: Path, device_type: str) -> Ranks:
    return Ranks(tmp_path, device_type)


def on_ranks(count: int | None = None) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Runs a test's body on `count` ranks, through the suite's fixture `ranks`. Without a
    `count`, the test's own parameter of that name gives it."""

    def decorate(body: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(body)
        def test(ranks: Ranks, **arguments: Any) -> None:
            ranks(count or arguments["count"], functools.partial(body, **arguments))

        names = "ranks", *inspect.signature(body).parameters
        parameters = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in names]
        test.__signature__ = inspect.Signature(parameters)  # pytest reads the fixtures from it
        return test

    return decorate


def pytest_configure(config: pytest.Config) -> None:
    for mark in (
        "gloo_only(reason): the test has no case on GPUs",
        "gpu_only: the test has no case on CPUs",
        "gpu: is set on every case on GPUs, for -m",
        "not_emulated(reason): the emulator cannot run the test's case on GPUs",
        "core: CI runs the test's case on emulated GPUs every time, not only in rotation",
        "nvidia: needs NVIDIA's own NCCL, on which CI runs it every time",
        "slow: a long case or a repeat, which CI runs only in rotation",
    ):
        config.addinivalue_line("markers", mark)
    if not config.pluginmanager.is_registered(case_rules):
        config.pluginmanager.register(case_rules)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "device_type" not in metafunc.fixturenames:
        return
    marked = metafunc.definition.get_closest_marker
    absent = pytest.mark.skipif(machine.gpu_count() == 0, reason="no usable GPU")
    cases = [] if marked("gpu_only") else ["cpu"]
    if not marked("gloo_only"):
        cases.append(pytest.param("cuda", marks=[pytest.mark.gpu, absent]))
    metafunc.parametrize("device_type", cases)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    def on_gpus(outcome: str) -> list[Any]:
        reports = terminalreporter.getreports(outcome)  # a skipped module's has no keywords
        return [r for r in reports if "gpu" in getattr(r, "keywords", ())]

    for report in terminalreporter.getreports("passed") + terminalreporter.getreports("failed"):
        for name, value in report.user_properties:
            terminalreporter.write_line(f"{name}: {value}")
    passed, failed, skipped = map(on_gpus, ("passed", "failed", "skipped"))
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in skipped)
    why = "".join(f"; {count}: {reason}" for reason, count in sorted(reasons.items()))
    terminalreporter.write_line(
        f"GPU cases: {len(passed)} passed, {len(failed)} failed, {len(skipped)} skipped"
        + (f" ({why[2:]})" if why else "")
    )
