# SPDX-License-Identifier: Apache-2.0
"""Times work on a GPU, as a whole and by kernel."""

from __future__ import annotations

import re
import statistics
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch.profiler import ProfilerActivity, profile


@dataclass
class KernelTime:
    """A kernel's mean time and launches per call."""

    milliseconds: float = 0
    launches: float = 0


def median_milliseconds(work: Callable[[], object], calls: int, rounds: int = 3) -> float:
    """The median over `rounds` of the mean time of `calls` calls that follow each other."""
    times: list[float] = []
    for _ in range(rounds):
        start, stop = (torch.Event("cuda", enable_timing=True) for _ in range(2))
        start.record()
        for _ in range(calls):
            work()
        stop.record()
        torch.cuda.synchronize()
        times.append(start.elapsed_time(stop) / calls)
    return statistics.median(times)


def short_name(kernel: str) -> str:
    """Drops namespaces and parameters, and keeps the start of the template arguments."""
    if kernel.startswith("Mem"):
        return kernel
    return re.sub(r"void |(\w+|\(anonymous namespace\))::", "", kernel).split("(")[0][:70]


def kernel_times(work: Callable[[], object], calls: int) -> dict[str, KernelTime]:
    """Profiles all kernels and copies, slowest first. Calls do not overlap each other."""
    with profile(activities=[ProfilerActivity.CUDA]) as profiler:
        for _ in range(calls):
            work()
            torch.cuda.synchronize()
    kernels: defaultdict[str, KernelTime] = defaultdict(KernelTime)
    for event in profiler.events():
        if event.device_type == torch.autograd.DeviceType.CUDA and not event.is_user_annotation:
            kernel = kernels[short_name(event.name)]
            kernel.milliseconds += event.device_time_total / 1000 / calls
            kernel.launches += 1 / calls
    return dict(sorted(kernels.items(), key=lambda item: -item[1].milliseconds))
