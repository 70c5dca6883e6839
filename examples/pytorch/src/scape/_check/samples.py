# SPDX-License-Identifier: Apache-2.0
"""Steps the real optimizers on a part of the model's size, and scales their bytes and times."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from .._model.matrices import LEAST_DAMPED_SIDE
from ..optimizer import SparseAdamW
from .job import Job
from .prediction import RECIPE, Cost, Format

# Parameters of the samples.
TIMED = {"cpu": 1 << 22, "cuda": 1 << 26}  # beyond the caches
TINY = 1 << 10  # whose time does not grow with the model
SENT_PER_NODE, MOST_SENT = 1 << 18, 1 << 24  # so that the messages' headers hardly count

WIDTH = 1024
STEPS = 4  # the last is the first that neither sends bases nor is audited


def _weights(job: Job, length: int) -> torch.Tensor:
    width = max(min(math.isqrt(length), WIDTH), LEAST_DAMPED_SIDE)
    rows = max(round(length / width), width)
    weights = torch.zeros(rows, width, device=job.device, requires_grad=True)
    weights.grad = torch.randn_like(weights)
    return weights


def _reports(job: Job, length: int, steps: int, **options: Any) -> Iterator[dict[str, float]]:
    """Each also has the step's "seconds"."""
    weights = _weights(job, length)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "scape: ")  # of nodes and TCP, which the report covers
        optimizer = SparseAdamW([weights], max_grad_norm=1.0, overlap_masks=False, **options)
        for _ in range(steps):
            job.progress("stepping the optimizer")
            weights.grad = weights.grad.roll(1, 0)
            start = job.clock()
            optimizer.step()
            yield {"seconds": job.clock() - start, **optimizer.report()}


def _bytes(job: Job, parameters: int, sent: Format) -> float:
    """What a rank receives from other nodes in a step."""
    part = -(-parameters // job.ranks_per_node)
    length = min(part, SENT_PER_NODE * job.between.size, MOST_SENT)
    *_, last = _reports(job, length, STEPS, **sent._asdict(), process_group=job.between.group)
    return last["bytes"] * part / length


def _within_node(job: Job, length: int, sent: Format) -> dict[str, float]:
    """The report of a step that waits for no link."""
    node = {"process_group": job.within, "ranks_per_node": job.ranks_per_node}
    reports = [*_reports(job, length, STEPS + 2, **sent._asdict(), **node)]
    return min(reports[STEPS - 1 :], key=lambda report: report["seconds"])


def _scaled(seconds: float, fixed: float, factor: float) -> float:
    return seconds + max(seconds - fixed, 0) * (factor - 1)


def sparse_costs(job: Job, parameters: int, formats: Sequence[Format]) -> dict[Format, Cost]:
    """Collective. A step of density 1 has no mask, and so tells the bytes of a value."""
    every = sorted({*formats, *(sent._replace(density=1.0) for sent in formats)})
    received = dict(zip(every, job.largest([_bytes(job, parameters, sent) for sent in every])))
    length, costs = min(parameters, TIMED[job.device.type]), {}
    fixed = _within_node(job, TINY, RECIPE)["seconds"]
    for sent in formats:
        report, total = _within_node(job, length, sent), received[sent]
        seconds = _scaled(report["seconds"], fixed, parameters / length)
        # Kernels take their time from the model's, whichever stream they are on.
        per_ms = 0 if job.between.nccl else 1e-3 * seconds / report["seconds"]
        pack = per_ms * (report["check_ms"] + report["reduce_scatter_ms"])
        select = per_ms * (report["select_ms"] + report["mask_ms"])
        times = job.largest([pack, max(seconds - pack - select, 0), select / job.between.size])
        values = min(sent.density * received[sent._replace(density=1.0)], total) / 2
        costs[sent] = Cost(values, total - 2 * values, *times)
    return costs


def dense_seconds(job: Job, parameters: int) -> float:
    """Collective. Of clipping and fused AdamW."""

    def shortest(length: int) -> float:
        weights, times = _weights(job, length), []
        optimizer = torch.optim.AdamW([weights], fused=True)
        for _ in range(STEPS):
            job.progress("stepping AdamW")
            start = job.clock()
            torch.nn.utils.clip_grad_norm_([weights], 1.0)
            optimizer.step()
            times.append(job.clock() - start)
        return min(times)

    length = min(parameters, TIMED[job.device.type])
    return job.largest([_scaled(shortest(length), shortest(TINY), parameters / length)])[0]
