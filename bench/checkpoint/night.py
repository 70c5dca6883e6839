# SPDX-License-Identifier: Apache-2.0
"""Runs Trainer at two sites with separate disks through random faults. Needs root.

A fault kills a worker or a launcher, sends one of them SIGTERM, or cuts the link. scape.run
restarts the workers, and this script restarts a launcher, as a service manager would. The final
weights must be those of an uninterrupted run, unless a disk is wiped. Two more runs time a step
with and without latency.
"""

from __future__ import annotations

import argparse
import os
import random
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import cycle, islice
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

from transformers import AutoModelForCausalLM

from ..step.launcher import hosts
from .night_job import WARM_UP

KINDS = "kill", "sigterm", "cut", "kill launcher", "sigterm launcher", "kill at start"
CUT_SECONDS = 3, 30  # The workers outlast the first, and the launchers restart them in the second.
PATIENCE_SECONDS = 600
STEPS_PER_FAULT, SPARE_STEPS, TIMED_STEPS = 8, 12, 20


class Event(NamedTuple):
    value: int
    time: float


class Fault(NamedTuple):
    kind: str
    time: float


def on_host(host: int, *command: str) -> list[str]:
    return ["ip", "netns", "exec", f"{os.environ.get('SCAPE_HOSTS') or 'scape'}-{host}", *command]


class Job:
    """One scape.run on each host. Host i has its disk in `folder`/i."""

    def __init__(self, folder: Path, arguments: list[str], restarts: int) -> None:
        self._folder, self._arguments, self._restarts = folder, arguments, restarts
        self._environment = {"SCAPE_SECRET": secrets.token_hex(32), "OMP_NUM_THREADS": "1"}
        self._launchers = [self._launch(host) for host in range(2)]

    def _launch(self, host: int) -> subprocess.Popen[bytes]:
        (disk := self._folder / str(host)).mkdir(parents=True, exist_ok=True)
        command = on_host(
            host,
            *(sys.executable, "-m", "scape.run", "--nnodes=2", f"--node-rank={host}"),
            *("--master-addr=10.88.0.1", f"--max-restarts={self._restarts}"),
            *(str(Path(__file__).with_name("night_job.py")), *self._arguments),
        )
        with disk.with_suffix(".out").open("ab") as out:
            environment = {**os.environ, **self._environment}
            return subprocess.Popen(command, stdout=out, stderr=out, cwd=disk, env=environment)

    def events(self, kind: str, after: float = 0, host: int = 0) -> list[Event]:
        log = self._folder / f"{host}.log"
        lines = map(str.split, log.read_text().split("\n")[:-1] if log.exists() else [])
        found = (Event(int(value), float(at)) for name, value, at in lines if name == kind)
        return [event for event in found if event.time > after]

    def wait_until(self, condition: Callable[[], object]) -> bool:
        """Returns False if the job ends first."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not condition():
            statuses = [launcher.poll() for launcher in self._launchers]
            if statuses == [0, 0]:
                return False
            if any(statuses) or time.monotonic() > deadline:
                sys.exit(f"the job has failed or hangs; see {self._folder}")
            time.sleep(0.05)
        return True

    def wait_for_step(self, number: int, seconds: float = PATIENCE_SECONDS) -> None:
        end = time.monotonic() + seconds
        self.wait_until(
            lambda: (
                time.monotonic() > end or any(s.value >= number for s in self.events("step")[-1:])
            )
        )

    def finish(self) -> None:
        """Waits for as long as the job takes steps."""
        since = time.time()
        while self.wait_until(lambda since=since: self.events("step", since)):  # type: ignore[misc]
            since = time.time()

    def end(self) -> None:
        for launcher in self._launchers:
            launcher.kill()
            launcher.wait()

    def signal_worker(self, host: int, number: int) -> None:
        with suppress(ProcessLookupError):
            os.kill(self.events("started", host=host)[-1].value, number)

    def replace_launcher(self, host: int, number: int, wipes: bool = False) -> None:
        self._launchers[host].send_signal(number)
        self._launchers[host].wait(PATIENCE_SECONDS)
        if wipes:
            time.sleep(1)  # The worker dies with its launcher.
            shutil.rmtree(self._folder / str(host))
        self._launchers[host] = self._launch(host)


@contextmanager
def running(folder: Path, arguments: list[str], restarts: int = 0) -> Iterator[Job]:
    job = Job(folder, arguments, restarts)
    try:
        yield job
        job.finish()
    finally:
        job.end()
    for host in "01":
        shutil.rmtree(folder / host)


def cut_link(host: int, seconds: float) -> None:
    """Drops the host's packets, of which no socket is told."""
    rule = "rule", "add", "iif", f"plug{host}", "blackhole", "priority", "1"
    command = ["ip", "-n", f"{os.environ.get('SCAPE_HOSTS') or 'scape'}-switch", *rule]
    subprocess.run(command, check=True)
    time.sleep(seconds)
    subprocess.run([word.replace("add", "del") for word in command], check=True)


def strike(job: Job, kind: str, choices: random.Random) -> list[Fault]:
    """Returns once the job steps again."""
    host, faults = choices.randrange(2), [Fault(kind, now := time.time())]
    number = signal.SIGTERM if "sigterm" in kind else signal.SIGKILL
    seconds, delay = choices.choice(CUT_SECONDS), choices.uniform(0, 10)
    if kind == "cut":
        cut_link(host, seconds)
    elif "launcher" in kind or kind == "wipe":
        job.replace_launcher(host, number, wipes=kind == "wipe")
    else:
        job.signal_worker(host, number)
    if kind == "kill at start" and job.wait_until(lambda: job.events("started", now, host)):
        time.sleep(delay)
        faults.append(Fault("kill", time.time()))
        job.signal_worker(host, signal.SIGKILL)
    last = faults[-1].time
    if kind != "cut" or seconds == max(CUT_SECONDS):
        job.wait_until(lambda: job.events("loaded", last))
    now = time.time()
    job.wait_until(lambda: job.events("step", now))
    return faults


def disturb(job: Job, args: argparse.Namespace) -> list[Fault]:
    choices, faults = random.Random(args.seed), []
    kinds = [*islice(cycle(KINDS), args.faults)]
    choices.shuffle(kinds)
    if args.wipe:
        kinds.insert(choices.randint(len(kinds) // 2, len(kinds)), "wipe")
    for i, kind in enumerate(kinds, 1):
        job.wait_for_step(due := i * STEPS_PER_FAULT)
        job.wait_for_step(due + 3, choices.uniform(0, 1))  # A fault may also strike a save.
        if job.events("weights") or job.events("step")[-1].value > args.steps - 4:
            sys.exit(f"the job has ended after {i - 1} faults; try another seed")
        print(f"{kind} after step {job.events('step')[-1].value}", flush=True)
        faults += strike(job, kind, choices)
    return faults


def pauses(job: Job, every: int) -> list[float]:
    """Returns the times from the end of a step that is saved to the beginning of the next."""
    ends = {step.value: step.time for step in job.events("step") if step.value % every == 0}
    return [
        step.time - ends[step.value - 1] for step in job.events("began") if step.value - 1 in ends
    ]


def recovery(job: Job, fault: Fault) -> tuple[float, int]:
    """Returns the seconds until a restarted job has taken a step, and the steps that it repeats."""
    load = job.events("loaded", fault.time)[0]
    before = [step.value for step in job.events("step") if step.time < load.time]
    return job.events("step", load.time)[0].time - fault.time, before[-1] - load.value


def summary(values: list[float]) -> str:
    return f"median {median(values):.2f}, at most {max(values):.2f}" if values else "none"


def night(root: Path, args: argparse.Namespace) -> bool:
    args.steps = (args.faults + args.wipe) * STEPS_PER_FAULT + SPARE_STEPS
    arguments = [str(root / "model"), f"--steps={args.steps}", f"--save-every={args.save_every}"]
    with hosts(args.link, 2):
        began = time.time()
        with running(root / "calm", arguments) as calm:
            pass
        with running(root / "night", arguments, 10 * len(KINDS) * (args.faults + 1)) as job:
            faults = disturb(job, args)
    weights = {each.events("weights", host=i)[-1].value for each in (calm, job) for i in range(2)}
    kills = [recovery(job, each) for each in faults if each.kind in ("kill", "kill launcher")]
    stops = [recovery(job, each) for each in faults if "sigterm" in each.kind]
    print(f"{args.steps} steps, {len(faults)} faults, {len(job.events('started'))} starts")
    print(f"final weights are the uninterrupted run's, bitwise: {len(weights) == 1}")
    print(f"pause of a save (s): {summary(pauses(calm, args.save_every))}")
    print(f"fresh start to the first step (s): {calm.events('step')[0].time - began:.2f}")
    print(f"kill to the next step (s): {summary([seconds for seconds, _ in kills])}")
    print(f"steps lost at {len(stops)} SIGTERMs: {sum(lost for _, lost in stops)}")
    for each in (fault for fault in faults if fault.kind == "wipe"):
        print("wiped disk: {:.2f} s, {} steps lost".format(*recovery(job, each)))
    return (args.wipe or len(weights) == 1) and not any(lost for _, lost in stops)


def step_seconds(root: Path, link: str, sleep: float) -> float:
    steps = WARM_UP + 4 + TIMED_STEPS + 1  # The last step waits for its own update.
    arguments = [str(root / "model"), f"--steps={steps}", f"--sleep={sleep}"]
    with hosts(link, 2), running(root / link.replace(":", "-"), arguments) as job:
        pass
    ends = [step.time for step in job.events("step")][-TIMED_STEPS - 2 : -1]
    return fmean(b - a for a, b in zip(ends, ends[1:]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--model", default="EleutherAI/pythia-14m", help="a name or a folder")
    add("--link", default="200mbit:40ms", help="as for bench/step/hosts.sh, with a round trip")
    add("--faults", type=int, default=30)
    add("--wipe", action="store_true", help="also wipe one disk")
    add("--save-every", type=int, default=15, metavar="STEPS")
    add("--round-trip", default="150ms", help="for the step's time")
    add("--sleep", type=float, default=0.4, help="seconds of further compute in a timed step")
    add("--only", choices=["faults", "latency"])
    add("--seed", type=int, default=0)
    args = parser.parse_args()
    root = Path(tempfile.mkdtemp())
    # The emulated hosts cannot reach the model hub.
    AutoModelForCausalLM.from_pretrained(args.model).save_pretrained(root / "model")
    if args.only != "latency" and not night(root, args):
        sys.exit(f"see {root}")
    if args.only != "faults":
        rate = args.link.partition(":")[0]
        near, far = (step_seconds(root, x, args.sleep) for x in (rate, f"{rate}:{args.round_trip}"))
        print(f"step (s): {near:.3f}, and {far:.3f} at {args.round_trip}: {far / near:.3f} times")
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
