# SPDX-License-Identifier: Apache-2.0
"""Runs the features one after another in a job's ranks, and measures each."""

from __future__ import annotations

import ctypes
import gc
import json
import mmap
import multiprocessing
import os
import time
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from functools import partial
from multiprocessing.synchronize import Barrier
from statistics import mean
from typing import NamedTuple

import torch
from scape._check import command

from ..step import launcher, memory
from .trainers import Dense, Job, Native, Sparse, Trainer

CHECK, PEER = "scape.check", "peer"
TRAINERS: dict[str, Callable[[Job, int], Trainer]] = {
    "C++": partial(Native, "cpp"),
    "C": partial(Native, "c"),
    "PyTorch": Sparse,
    PEER: Dense,
}
IMPORTS = __name__, "torch._dynamo", "torch.distributed.optim"
CPU = torch.device("cpu")
WARM_BYTES_PER_PARAMETER = 128  # No feature takes more, with its files, on two ranks together.


class Cost(NamedTuple):
    seconds: float  # These run from the first rank's beginning to the last rank's end.
    cpu_seconds: float  # This is the ranks' mean, with all their threads.
    megabytes: float  # This is the highest peak of a rank, beyond its weights and given gradient.


def _warm_free_memory(size: int) -> None:
    """Touches and frees `size` bytes. A virtual machine may give its free memory back to the host,
    and then takes many times as long for the next page fault there."""
    with mmap.mmap(-1, size, mmap.MAP_PRIVATE) as pages:
        with suppress(OSError):  # It fails on a kernel without huge pages.
            pages.madvise(mmap.MADV_HUGEPAGE)
        pages[:: mmap.PAGESIZE] = bytes(-(-size // mmap.PAGESIZE))


class _Meter:
    def __init__(self, job: Job, barrier: Barrier) -> None:
        self._barrier, self.found = barrier, dict[str, list[float]]()
        self._warm_bytes = WARM_BYTES_PER_PARAMETER * job.parameters // job.ranks
        ctypes.CDLL(None).malloc_trim(0)
        self._before = memory.used_mib(CPU)

    @contextmanager
    def __call__(
        self, feature: str, calls: int = 1, continues: str | None = None
    ) -> Iterator[None]:
        """Measures the block, which may continue an earlier one that has just ended."""
        if continues is None:
            self._barrier.wait()
            ctypes.CDLL(None).malloc_trim(0)
            _warm_free_memory(self._warm_bytes)
            memory.reset_peak(CPU)
            self._barrier.wait()
        began, cpu = self.found[continues][:2] if continues else _clocks()
        yield
        ended, cpu_ended = _clocks()
        peak = (memory.peak_mib(CPU) - self._before) * memory.MIB / 1e6
        self.found[feature] = [began, cpu, ended, cpu_ended, calls, peak]


def _clocks() -> tuple[float, float]:
    return time.monotonic(), time.process_time()


def _train(trainer: Trainer, steps: int, meter: _Meter) -> None:
    # The first step belongs to the start, since AdamW and DDP allocate in it.
    with meter("start"):
        trainer.start()
        trainer.step()
        trainer.deliver()
    if steps == 0:
        return
    trainer.step()
    trainer.deliver()
    with meter("step", steps):
        for _ in range(steps):
            trainer.step()
        trainer.deliver()
    trainer.step()  # A checkpoint usually holds a delayed step.
    if isinstance(trainer, (Sparse, Dense)):
        with meter("pause"):
            trainer.snapshot()
        with meter("save", continues="pause"):
            trainer.save()
        with meter("export"):
            trainer.export()
    else:
        with meter("save"):
            trainer.save()
    with meter("load"):
        trainer.load()
    with meter("regroup"):
        trainer.regroup()


def _run_rank(interface: str, job: Job, steps: int, barrier: Barrier, rank: int) -> None:
    gc.freeze()  # Otherwise, the first collection would copy the pages of all imported modules.
    warnings.filterwarnings("ignore", "torch.distributed is disabled")  # DCP says so for no_dist.
    with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
        if interface == CHECK:
            host, port = job.addresses[0].split(":")
            os.environ.update(MASTER_ADDR=host, MASTER_PORT=port)
            os.environ.update(RANK=str(rank), WORLD_SIZE=str(job.ranks))
            with (meter := _Meter(job, barrier))("check"):
                command.main(f"--parameters {job.parameters} --step-time 1 --backend gloo".split())
        else:
            trainer = TRAINERS[interface](job, rank)
            _train(trainer, steps, meter := _Meter(job, barrier))
            barrier.wait()
            trainer.close()
    (job.folder / f"rank-{rank}.json").write_text(json.dumps(meter.found))


def measure(interface: str, job: Job, link: str, steps: int) -> dict[str, Cost]:
    """Runs `job` in fresh processes, within launcher.hosts(). With 0 `steps`, it only starts."""
    barrier = multiprocessing.get_context("forkserver").Barrier(job.ranks)
    launcher.launch(link, job.ranks, partial(_run_rank, interface, job, steps, barrier), IMPORTS)
    rows = defaultdict(list)
    for file in job.folder.glob("rank-*.json"):
        for feature, row in json.loads(file.read_text()).items():
            rows[feature].append(row)
    costs = {}
    for feature, of_ranks in rows.items():
        began, cpu, ended, cpu_ended, (calls, *_), peaks = zip(*of_ranks)
        seconds, cpu_seconds = max(ended) - min(began), mean(cpu_ended) - mean(cpu)
        costs[feature] = Cost(seconds / calls, cpu_seconds / calls, max(peaks))
    return costs
