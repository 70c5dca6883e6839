# SPDX-License-Identifier: Apache-2.0
"""Kills a job at two sites again and again, and lets torchrun restart it. Needs root.

Each kill strikes one rank or both, at a random time after they have started, so also while they
connect and load. All steps must have the weights of an uninterrupted run. At the end one site's
folder is deleted, and the other must resume alone with the same moments.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from ..step.launcher import hosts
from .killed_job import SAVE_EVERY

# The workers are forked from a torchrun that has imported scape, which saves seconds per restart.
TORCHRUN = "import scape, torch._dynamo, torch.distributed.run as run; run.main()"
PATIENCE_SECONDS = 300


@contextmanager
def job(sites: Sequence[Path], steps: int, restarts: int = 0) -> Iterator[None]:
    """Runs one torchrun per site, each on its host. If it has `restarts`, the block ends it."""
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": "wire", "OMP_NUM_THREADS": "1"}
    environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    agents = []
    for i, site in enumerate(sites):
        command = [
            *("ip", "netns", "exec", f"{os.environ.get('SCAPE_HOSTS') or 'scape'}-{i}"),
            *(sys.executable, "-c", TORCHRUN, f"--nnodes={len(sites)}"),
            *("--rdzv-backend=c10d", "--rdzv-endpoint=10.88.0.1:29400", "--rdzv-id=kills"),
            *(f"--rdzv-conf=is_host={i == 0}", f"--local-addr=10.88.0.{i + 1}"),
            *(f"--max-restarts={restarts}", "--start-method=fork", "--run-path"),
            *(str(Path(__file__).with_name("killed_job.py")), str(site), str(steps)),
        ]
        with site.with_suffix(".out").open("ab") as out:
            start = partial(subprocess.Popen, stdout=out, stderr=out, start_new_session=True)
            agents.append(start(command, env=environment))
    try:
        yield
        if not restarts and any(agent.wait() for agent in agents):
            sys.exit(f"the job has failed; see {sites[0].with_suffix('.out')}")
    finally:
        for agent in agents:
            with suppress(ProcessLookupError):
                os.killpg(agent.pid, signal.SIGKILL)
            agent.wait()


def events(site: Path, kind: str) -> list[list[str]]:
    log = site.with_suffix(".log")
    lines = log.read_text().split("\n")[:-1] if log.exists() else []
    return [words[1:] for words in map(str.split, lines) if words[0] == kind]


def kill_repeatedly(sites: Sequence[Path], args: argparse.Namespace) -> None:
    choices, starts, kills = random.Random(args.seed), [0] * len(sites), 0
    while kills < args.kills:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while any(len(events(site, "started")) <= n for site, n in zip(sites, starts)):
            if time.monotonic() > deadline:
                sys.exit(f"no restart after {kills} kills; see {sites[0].with_suffix('.out')}")
            time.sleep(0.05)
        time.sleep(choices.uniform(0, args.seconds))
        starts = [len(events(site, "started")) for site in sites]
        with suppress(ProcessLookupError):  # torchrun may be restarting that worker already.
            for site in choices.choice([sites[:1], sites[1:], sites]):
                os.kill(int(events(site, "started")[-1][0]), signal.SIGKILL)
            kills += 1


def verify(root: Path, sites: Sequence[Path], steps: int) -> list[str]:
    """Returns what has gone wrong."""
    fresh = [root / "fresh-a", root / "fresh-b"]
    with job(fresh, steps):
        pass
    right = {words[0]: words[1] for words in events(fresh[0], "step")}
    faults = [" ".join(words) for site in sites for words in events(site, "refused")]
    taken = [words for site in sites for words in events(site, "step")]
    faults += [f"step {step} has other weights" for step, crc in taken if right[step] != crc]
    saved = 0
    for kind, value, *_ in map(str.split, sites[0].with_suffix(".log").read_text().splitlines()):
        # A save returns once the one before is written on all ranks.
        if kind == "loaded" and int(value) < saved - SAVE_EVERY:
            faults.append(f"step {value} was loaded after step {saved} had been saved")
        saved = int(value) if kind in ("loaded", "saved") else saved
    shutil.rmtree(sites[0])
    with job(sites[1:], steps):
        pass
    if events(sites[1], "moments") != events(fresh[0], "moments") * 2:
        faults.append("the moments differ")
    return faults


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=4, help="the latest time of a kill")
    parser.add_argument("--link", default="200mbit:10ms", help="as for bench/step/hosts.sh")
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    root = Path(tempfile.mkdtemp())
    sites = [root / "a", root / "b"]
    with hosts(args.link, 2):
        with job(sites, 10**9, restarts=10 * args.kills):
            kill_repeatedly(sites, args)
        reached = max((int(step) for site in sites for step, _ in events(site, "step")), default=0)
        with job(sites, steps := (reached // SAVE_EVERY + 2) * SAVE_EVERY):
            pass
        starts, loads = (len(events(sites[0], kind)) for kind in ("started", "loaded"))
        if faults := verify(root, sites, steps):
            sys.exit("\n".join([*faults, f"see {root}"]))
    shutil.rmtree(root)
    print(
        f"{args.kills} kills, {starts} starts, {loads} loads: all {steps} steps are bitwise those "
        "of an uninterrupted run, and one site resumes alone with every moment"
    )


if __name__ == "__main__":
    main()
