# SPDX-License-Identifier: Apache-2.0
"""Compares the ranks' compute speeds, and predicts what micro_batches() gains from them."""

import os
import statistics
import time
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence

import torch

from .._step.division import divide
from .job import Job
from .prediction import AS_GOOD
from .rendezvous import Rendezvous, name_ranks

# A CPU multiplies square matrices of this side for so many seconds. Those span several periods of
# the scheduler and of a container's CPU quota.
SIDE, SECONDS = 512, 0.5


def cpu_matmul_seconds(job: Job) -> float:
    """Collective. Returns the mean time of a matmul on this rank's CPU. All ranks compute for the
    same period, so those that share cores slow each other as they would in a training."""
    job.progress("timing a matmul")
    factor = torch.randn(SIDE, SIDE)
    product = factor @ factor  # The first call starts the threads.
    job.largest([0])  # The ranks start together.
    start, count, elapsed = time.perf_counter(), 0, 0.0
    while elapsed < SECONDS:
        torch.mm(factor, factor, out=product)
        count, elapsed = count + 1, time.perf_counter() - start
    return elapsed / count


def pooled(speeds: Sequence[float], processors: Sequence[Hashable]) -> list[float]:
    """Gives ranks with the same processors their mean speed. In a short probe, they differ only by
    where the scheduler happens to have put them."""
    pools = defaultdict(list)
    for speed, key in zip(speeds, processors):
        pools[key].append(speed)
    return [statistics.mean(pools[key]) for key in processors]


def gather(job: Job, rendezvous: Rendezvous, seconds: float) -> list[float]:
    """Collective. Returns all ranks' matmuls per second, given this rank's time for one."""
    job.progress("comparing the ranks' speeds")
    cores = f"{torch.get_num_threads()} threads on {sorted(os.sched_getaffinity(0))}"
    own = cores if job.device.type == "cpu" else f"the GPU of rank {job.world.rank}"
    found = sorted(rendezvous.gather("speeds", [job.world.rank, 1 / seconds, own]))
    hosts = {peer.rank: i for i, host in enumerate(rendezvous.hosts()) for peer in host}
    return pooled([speed for _, speed, _ in found], [(hosts[rank], on) for rank, _, on in found])


def _classes(speeds: Sequence[float]) -> list[list[int]]:
    """Groups the ranks that are about equally fast. The groups and their ranks descend in speed."""
    classes: list[list[int]] = []
    for rank in sorted(range(len(speeds)), key=lambda rank: -speeds[rank]):
        if not classes or AS_GOOD * speeds[rank] < speeds[classes[-1][0]]:
            classes.append([])
        classes[-1].append(rank)
    return classes


def lines(
    speeds: Sequence[float], device: str, ranks_per_node: int, micro_batches: int | None
) -> Iterator[str]:
    """Yields the report's lines. `micro_batches` is each rank's number under an equal division."""
    classes = _classes(speeds)
    if len(classes) == 1:
        yield f"\nThe ranks' {device}s are equally fast, within {AS_GOOD - 1:.0%}."
        return
    yield f"\nRelative speeds of the ranks' {device}s in matmuls"
    for ranks in classes:
        yield f"  {speeds[ranks[-1]] / min(speeds):5.2f}  {name_ranks(ranks)}"
    nodes = [min(speeds[i : i + ranks_per_node]) for i in range(0, len(speeds), ranks_per_node)]
    if ranks_per_node > 1:
        yield "The ranks of a node get equally many micro-batches, so its slowest one counts."
    if max(nodes) <= AS_GOOD * min(nodes):
        yield "The nodes are equally fast, so opt.micro_batches() would gain little."
        return
    most = statistics.mean(nodes) / min(nodes)
    yield f"Against equal batches, opt.micro_batches() computes up to {most:.2f} times as fast."
    if micro_batches:
        counts = divide(micro_batches * len(nodes), nodes)
        gain = micro_batches / min(nodes) / max(n / speed for n, speed in zip(counts, nodes))
        total = micro_batches * len(speeds)
        yield f"With your {total} micro-batches on all ranks together, the factor is {gain:.2f}."
