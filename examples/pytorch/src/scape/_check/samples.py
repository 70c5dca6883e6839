# SPDX-License-Identifier: Apache-2.0
"""Runs the real optimizers on a small sample model, and extrapolates their traffic and times."""

import math
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch

from .._model.matrices import LEAST_DAMPED_SIDE
from ..optimizer import SparseAdamW
from .job import Job
from .prediction import RECIPE, Cost, Format

# The sizes of the sample models, in parameters.
TIMED = {"cpu": 1 << 22, "cuda": 1 << 26}  # for timing; too large for the caches
TINY = 1 << 10  # for measuring the fixed overhead of a step
SENT_PER_NODE, MOST_SENT = 1 << 18, 1 << 24  # for traffic; large enough to dwarf the headers

WIDTH = 1024
# Step 4 is the first with typical traffic: it neither sends damping bases nor compares replicas.
STEPS = 4
UNDELAYED_STEPS, DELAYED_STEPS = 2, 3  # how many steps of each kind _phases() times


class Phases(NamedTuple):
    """The seconds of each phase of a step, measured on one node. With more nodes, only `shard` and
    `select` are divided among them.
    """

    intake: float
    pack: float
    shard: float
    select: float
    apply: float


def _weights(job: Job, length: int) -> torch.Tensor:
    width = max(min(math.isqrt(length), WIDTH), LEAST_DAMPED_SIDE)
    rows = max(round(length / width), width)
    weights = torch.zeros(rows, width, dtype=job.dtype, device=job.device, requires_grad=True)
    weights.grad = torch.randn_like(weights)
    return weights


@contextmanager
def _quiet() -> Iterator[None]:
    with warnings.catch_warnings():
        # The report already covers what scape's warnings say about nodes and TCP.
        warnings.filterwarnings("ignore", "scape: ")
        yield


def _reports(job: Job, length: int, steps: int, **options: Any) -> Iterator[dict[str, float]]:
    """Steps a sample optimizer, and yields each step's report() with its duration as "seconds"."""
    weights = _weights(job, length)
    with _quiet():
        optimizer = SparseAdamW([weights], max_grad_norm=1.0, overlap_masks=False, **options)
        for _ in range(steps):
            job.progress("stepping the optimizer")
            weights.grad = weights.grad.roll(1, 0)
            start = job.clock()
            optimizer.step()
            yield {"seconds": job.clock() - start, **optimizer.report()}


def _bytes(job: Job, parameters: int, sent: Format) -> float:
    """Estimates the bytes that a rank receives from other nodes in a step."""
    part = -(-parameters // job.ranks_per_node)
    length = min(part, SENT_PER_NODE * job.between.size, MOST_SENT)
    *_, last = _reports(job, length, STEPS, **sent._asdict(), process_group=job.between.group)
    return last["bytes"] * part / length


def _within_node(job: Job, sent: Format) -> dict[str, Any]:
    """Returns options for an optimizer confined to this node, whose times exclude the network."""
    return {**sent._asdict(), "process_group": job.within, "ranks_per_node": job.ranks_per_node}


def _phases(job: Job, length: int, sent: Format) -> Phases:
    """Times the C++ core's phases by calling them one by one, since on a GPU report() measures only
    kernel launches. It runs both kinds of step, because only an undelayed one has a separate call
    for the top-k, and only a delayed one has a separate call to apply the weight update.
    """
    weights = _weights(job, length)
    gradient, weights.grad = weights.grad, None
    options = _within_node(job, sent)
    options.update(overlap_backward=True, delay=1, delay_start=1 + UNDELAYED_STEPS)
    with _quiet():
        optimizer = SparseAdamW([weights], max_grad_norm=1.0, **options)
        weights.backward(gradient.clone())
        optimizer.step()  # One ordinary step passes the hyperparameters to the core.
        optimizer._replica.settle()  # Wait for the worker, which may still be selecting the mask.
    engine = optimizer._replica.parameter_sets[0].engine
    core, addresses = engine.core, [weights.data_ptr()]
    times: dict[str, list[float]] = defaultdict(list)

    def timed(phase: str, *calls: Callable[[int], object]) -> None:
        start = job.clock()
        for call in calls:
            call(engine.stream())
        times[phase].append(job.clock() - start)

    end_backward = partial(core.complete_from, 0), lambda s: core.check(addresses, [0], s, False)
    gradients = {0: gradient}
    for _ in range(UNDELAYED_STEPS + DELAYED_STEPS):
        job.progress("stepping the optimizer")
        gradients[0] = gradients[0].roll(1, 0)
        timed("intake", lambda _: engine.add_gradients(gradients))
        if core.delays():
            timed("pack", *end_backward, core.hand_over, core.send_delayed, core.reduce_delayed)
            timed("owner", core.update_delayed)
            timed("apply", partial(core.deliver, addresses), core.all_gather)
        else:
            timed("others", *end_backward, core.reduce, core.update, core.all_gather)
            timed("select", core.wait_for_masks)
    least = {phase: min(each) for phase, each in times.items()}
    select = min(least["select"], least["owner"])
    return Phases(least["intake"], least["pack"], least["owner"] - select, select, least["apply"])


def charge(sent: Cost, phases: Phases, nodes: int, ranks_per_node: int, on_gpu: bool) -> Cost:
    """Adds one rank's share of the phases' times to `sent`. With several ranks per node, extra
    micro-batches cost no intake time, since the node sums them before damping.
    """
    pack, update = phases.intake + phases.pack, sent.update + phases.apply
    shard, select = phases.shard / nodes, phases.select / nodes
    sent = sent._replace(intake=phases.intake * (ranks_per_node == 1))
    # On a GPU, the optimizer's kernels compete with the model's on any stream, so none of their
    # time counts as hidden.
    if on_gpu:
        return sent._replace(update=pack + shard + select + update)
    return sent._replace(pack=pack, update=update, select=select, shard=shard)


def sparse_costs(job: Job, parameters: int, formats: Sequence[Format]) -> dict[Format, Cost]:
    """Collective. Estimates a step's traffic and compute time for each format. To separate value
    bytes from mask bytes, it also measures each format at density 1, which sends no mask.
    """
    every = sorted({*formats, *(sent._replace(density=1.0) for sent in formats)})
    received = dict(zip(every, job.largest([_bytes(job, parameters, sent) for sent in every])))
    length, costs = min(parameters, TIMED[job.device.type]), {}
    fixed = min(each["seconds"] for each in _reports(job, TINY, STEPS, **_within_node(job, RECIPE)))
    tiny = _phases(job, TINY, RECIPE)
    for sent in formats:
        pairs, total = zip(_phases(job, length, sent), tiny), received[sent]
        scaled = [max(seconds - least, 0) * parameters / length for seconds, least in pairs]
        fixed, *phases = job.largest([fixed, *scaled])
        values = min(sent.density * received[sent._replace(density=1.0)], total) / 2
        cost = Cost(values, total - 2 * values, pack=0, update=fixed, select=0)
        nodes = job.between.size, job.ranks_per_node
        costs[sent] = charge(cost, Phases(*phases), *nodes, job.between.nccl)
    return costs


def dense_seconds(job: Job, parameters: int) -> float:
    """Collective. Estimates the seconds for gradient clipping and a fused AdamW step."""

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
    seconds, fixed = shortest(length), shortest(TINY)
    return job.largest([seconds + max(seconds - fixed, 0) * (parameters / length - 1)])[0]
