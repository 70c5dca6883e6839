# SPDX-License-Identifier: Apache-2.0
"""One rank of bench.gpu.call."""

from __future__ import annotations

import cProfile
import gc
import pstats
import time
from argparse import Namespace
from collections.abc import Callable
from itertools import cycle
from statistics import median
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from . import records
from .call import COLUMNS, RESULTS
from .llama import Kernels, make_llama, zipf_batches
from .llama_sizes import SIZES
from .optimizers import ClippedAdamW, ClippedMuon, sparse_optimizer
from .pretrain_runs import TINY_RAMP_STEPS

ALONE, ADAMW, SCAPE = "none", "fused AdamW", "scape"
MUON, SPARSE_MUON = "torch's Muon", "SparseMuon"
SPARSE = SCAPE, SPARSE_MUON
LR = 2e-5
STEPS_PER_GRADIENT = 8  # while scape settles, which saves most of the model's passes
BATCHES = 32
PROFILE_LINES = 30


class Counts(NamedTuple):
    # After step 256, damping refreshes its bases at its final interval. The next audit, which waits
    # for the GPU, is at step 384.
    settling_steps: int
    first_steps: int  # They fill the GPU's queue, and are not timed.
    rounds: int
    round_steps: int  # A round's mean includes the steps that refresh bases.
    idle_calls: int


COUNTS, TINY_COUNTS = Counts(256, 3, 3, 8, 9), Counts(4, 1, 1, 2, 1)


class Loop:
    def __init__(self, args: Namespace, kernels: Kernels, dtype: str, method: str) -> None:
        size = SIZES[args.size]
        self.model = make_llama(size, kernels, 0, dtype)
        self.batches = cycle(zipf_batches(size, BATCHES, args.rows, dist.get_rank()))
        self.optimizer: Any = None
        if method == ADAMW:
            self.optimizer = ClippedAdamW(self.model, LR)
        elif method == MUON:
            self.optimizer = ClippedMuon(self.model, LR)
        elif method in SPARSE:
            changes = {"ramp_steps": TINY_RAMP_STEPS} if args.tiny else {}
            self.optimizer = sparse_optimizer(self.model, LR, method == SPARSE_MUON, **changes)

    def update(self) -> None:
        if self.optimizer is not None:
            self.optimizer.step()

    def settle(self, steps: int) -> None:
        for first in range(0, steps, STEPS_PER_GRADIENT):
            self.model(next(self.batches)).backward()
            for _ in range(min(STEPS_PER_GRADIENT, steps - first)):
                self.optimizer.step()
            self.optimizer.zero_grad()

    def step(self, is_idle: bool = False, update: Callable[[], None] | None = None) -> float:
        """Returns the host's milliseconds in the call. With `is_idle`, the call begins once the GPU
        has finished all work, so that neither a message nor the launch queue holds it up."""
        self.model(next(self.batches)).backward()
        if is_idle:
            synchronize()
        start = time.perf_counter()
        (update or self.update)()
        milliseconds = 1000 * (time.perf_counter() - start)
        (self.model if self.optimizer is None else self.optimizer).zero_grad()
        return milliseconds


def synchronize() -> None:
    torch.cuda.synchronize()
    dist.barrier()


def take_peak_gib() -> float:
    peak = float(torch.cuda.max_memory_allocated()) / 2**30
    torch.cuda.reset_peak_memory_stats()
    return peak


def measure(loop: Loop, counts: Counts) -> dict[str, float]:
    for _ in range(counts.first_steps):
        loop.step()
    early_peak = take_peak_gib()
    # Events divide the rounds, so the GPU's queue never drains between them.
    events = [torch.cuda.Event(enable_timing=True) for _ in range(counts.rounds + 1)]
    calls: list[float] = []
    events[0].record()
    for event in events[1:]:
        calls += (loop.step() for _ in range(counts.round_steps))
        event.record()
    synchronize()
    rounds = (begin.elapsed_time(end) for begin, end in zip(events, events[1:]))
    return {
        "step_ms": median(rounds) / counts.round_steps,
        "call_ms": median(calls),
        "peak_gib": take_peak_gib(),
        "early_peak_gib": early_peak,
        "host_ms": median(loop.step(is_idle=True) for _ in range(counts.idle_calls)),
    }


def print_profile(loop: Loop, calls: int) -> None:
    profile = cProfile.Profile()
    for _ in range(calls):
        loop.step(is_idle=True, update=lambda: profile.runcall(loop.update))
    if dist.get_rank() == 0:
        print(f"{calls} calls of step():")
        for key in "tottime", "cumtime":
            pstats.Stats(profile).strip_dirs().sort_stats(key).print_stats(PROFILE_LINES)


def work(args: Namespace) -> None:
    size, kernels = SIZES[args.size], Kernels()
    counts = TINY_COUNTS if args.tiny else COUNTS
    for has_turn in () if args.eager else (dist.get_rank() == 0, dist.get_rank() > 0):
        if has_turn:  # The later ranks load the first one's kernels from torch's cache.
            kernels.compile(size, args.rows)
        dist.barrier()
    setting = {
        "gpu": torch.cuda.get_device_name(),
        "torch": torch.__version__,
        "compiled": kernels.are_compiled,
        "parameters": size.parameters,
        "tokens": args.rows * size.context,
        "ranks": args.ranks,
    }
    for dtype in args.dtype:
        step_ms = {}
        for method in (ALONE, MUON, SPARSE_MUON) if args.muon else (ALONE, ADAMW, SCAPE):
            gc.collect()
            torch.cuda.reset_peak_memory_stats()
            loop = Loop(args, kernels, dtype, method)
            if method in SPARSE:
                loop.settle(counts.settling_steps)
            result = measure(loop, counts)
            step_ms[method] = result["step_ms"]
            result["added_ms"] = step_ms[method] - step_ms[ALONE]
            if dist.get_rank() == 0:
                record = {**setting, "dtype": dtype, "method": method, **result}
                if method in SPARSE:
                    record.update(memory=loop.optimizer.memory(), report=loop.optimizer.report())
                records.append(args.out / RESULTS, record)
                values = " ".join(f"{key}={result[key]:.2f}" for key in COLUMNS)
                print(f"{dtype}, {method}: {values}", flush=True)
            if method in SPARSE:
                if args.profile:
                    print_profile(loop, counts.idle_calls)
                loop.optimizer.deliver()
            del loop
