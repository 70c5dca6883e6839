# SPDX-License-Identifier: Apache-2.0
"""The timing loop of all PyTorch workloads and peers."""

from __future__ import annotations

import statistics
import time
from contextlib import nullcontext

import scape
import torch
import torch.distributed as dist
from traffic import Traffic

from . import memory
from .table import PHASES, Result
from .workload import Peer, Run, Workload


def over_ranks(value: float, device: torch.device) -> list[float]:
    own = torch.tensor([value], dtype=torch.float64, device=device)
    values = [torch.empty_like(own) for _ in range(dist.get_world_size())]
    dist.all_gather(values, own)
    return [float(x) for x in values]


def report_of(run: Run) -> dict[str, float]:
    """scape's. Without a delay it waits for the work that the last step left running."""
    sparse = isinstance(run.optimizer, (scape.SparseAdamW, scape.SparseMuon))
    return dict(run.optimizer.report()) if run.optimizer and sparse else {}


def finish(run: Run) -> None:
    """Waits for the work that scape's last step left running."""
    if report_of(run) and run.optimizer:
        run.optimizer.deliver()


def time_steps(run: Run, count: int, device: torch.device, traffic: Traffic | None = None) -> float:
    """Wall seconds of `count` steps on the slower rank."""
    synchronize = torch.cuda.synchronize if device.type == "cuda" else torch.cpu.synchronize
    synchronize()
    dist.barrier()
    synchronize()
    with traffic or nullcontext():
        start = time.perf_counter()
        for _ in range(count):
            run.step()
        synchronize()
        seconds = time.perf_counter() - start
        if traffic:
            finish(run)  # so that the mask's all-gather has started, and counts
    return max(over_ranks(seconds, device))


def time_back_to_back(run: Run, warmup: int, count: int, device: torch.device) -> list[float]:
    """Median milliseconds of a step, and of this rank's CPU per step.

    A step ends when its last rank has finished it. With a delay a rank can be a step ahead, and its
    own clock would count the loss of that lead as a slow step.
    """
    gpu = device.type == "cuda"
    events, clocks = [], []

    def mark() -> None:
        clocks.append((1e3 * time.perf_counter(), 1e3 * time.process_time()))
        if gpu:
            events.append(torch.cuda.Event(enable_timing=True))
            events[-1].record()

    over_ranks(0, device)  # The ranks' clocks start together.
    mark()
    for _ in range(warmup + count):
        run.step()
        mark()
    wall, cpu = ([end - clock[0] for end in clock[warmup:]] for clock in zip(*clocks))
    if gpu:
        torch.cuda.synchronize()
        cpu = wall  # NCCL's threads spin
        wall = [events[0].elapsed_time(end) for end in events[warmup:]]
    last = [max(over_ranks(end, device)) for end in wall]
    return [typical([end - start for start, end in zip(ends, ends[1:])]) for ends in (last, cpu)]


def typical(times: list[float]) -> float:
    """The median over the means of 4 consecutive steps. On a long link the ranks take turns at
    being ahead, so long and short steps alternate, and damping observes every fourth gradient."""
    return statistics.median(
        statistics.fmean(times[i : i + 4]) for i in range(max(len(times) - 3, 1))
    )


def phases_ms(run: Run) -> list[float]:
    """Returns the times that scape reports of its last step."""
    report = report_of(run)
    return [report[f"{phase}_ms"] for phase in PHASES if report]


def measure(workload: Workload, peer: Peer, device: torch.device) -> Result:
    """Collective. Runs the warm-up and the timed steps."""
    torch.optim.AdamW([torch.zeros(1)])  # its lazy imports would count as the optimizer's memory
    before = memory.used_mib(device)
    run = workload.start(peer, device)
    memory.reset_peak(device)

    step_ms, cpu_ms = time_back_to_back(run, workload.warmup(peer), workload.steps(peer), device)
    phases = phases_ms(run)
    peak = max(over_ranks(memory.peak_mib(device) - before - run.input_mib, device))
    notes = [""] * dist.get_world_size()
    dist.all_gather_object(notes, run.note())

    # The bytes come from a step of their own, because counting takes time.
    finish(run)
    traffic = Traffic()
    time_steps(run, 1, device, traffic)
    received = statistics.fmean(over_ranks(traffic.received, device))
    has_memory = workload.measures_memory
    return Result(
        step_ms=step_ms,
        received_mb=received / 1e6,
        cpu_ms=cpu_ms,
        peak_mib=peak if has_memory else None,
        bytes_per_parameter=peak * memory.MIB / run.parameters if has_memory else None,
        phases_ms=phases,
        ramp=run.ramp,
        notes=[f"rank {rank}: {note}" for rank, note in enumerate(notes) if note],
    )
