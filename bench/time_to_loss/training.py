# SPDX-License-Identifier: Apache-2.0
"""The timed training loop, in one process per rank."""

from __future__ import annotations

import tempfile
import threading
import time
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist

from ..convergence.corpus import Corpus
from ..convergence.native import Library
from ..convergence.training import make_workload, tune_process
from ..convergence.workload import Workload, distribute
from ..step import launcher
from .network import changes, scaled_hosts, sent_bytes, set_rate
from .replicas import Replica, make_replica
from .trial import Record, Trial

EVALUATIONS = 25
LEAST_STEPS_BETWEEN = 20


def seconds_without_a_core() -> float:
    """How long this thread has been ready to run, but not running."""
    return int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9


def fit(trial: Trial, workload: Workload, replica: Replica) -> Record:
    """Collective. Rank 0 evaluates copies of the weights after the clock has stopped."""
    run, rank = trial.run, dist.get_rank()
    global_batches = workload.batches(run)
    due = every = max(run.steps // EVALUATIONS, LEAST_STEPS_BETWEEN)
    copies, reports = {}, []
    rates, scale = changes(trial.link, trial.steps), len(workload.initial) / trial.parameters
    seconds, held_up = [0.0], torch.zeros(trial.steps)
    dist.barrier()
    start, bytes_before = time.monotonic(), sent_bytes()
    for step in range(trial.steps):
        if rank == 0 and step in rates:
            threading.Thread(target=set_rate, args=(run.ranks, scale * rates[step])).start()
        end = start + seconds[-1] + trial.compute_seconds
        batches = distribute(next(global_batches), run.ranks, bool(run.skew))
        late = replica.compute(batches[rank], end, trial.compute_seconds)
        waited = seconds_without_a_core()
        is_new = replica.update(step)
        seconds.append(time.monotonic() - start)
        held_up[step] = late + seconds_without_a_core() - waited
        reports += replica.report()
        if rank == 0 and ((is_new and step + 1 >= due) or step + 1 == run.steps):
            copies[step + 1] = replica.weights()
            due += every
            status = f"{seconds[-1]:.0f} s, {held_up.sum():.1f} s held up"
            print(f"{step + 1}/{run.steps}  {status}  {trial}", flush=True)
    dist.all_reduce(held_up, dist.ReduceOp.MAX)
    wire_bytes = sent_bytes() - bytes_before
    dist.barrier()
    losses = [(steps, workload.validation_loss(weights)) for steps, weights in copies.items()]
    return Record(seconds, held_up.tolist(), losses, wire_bytes, reports)


def run_rank(
    trial: Trial, corpus: Corpus, library: Library, out: Path, folder: Path, rank: int
) -> None:
    tune_process()
    dist.init_process_group("gloo", f"file://{folder}/store", world_size=trial.run.ranks, rank=rank)
    workload = make_workload(trial.run, corpus, library)
    record = fit(trial, workload, make_replica(trial.run, workload, folder))
    if rank == 0:
        record.save(trial, out)
    dist.destroy_process_group()


def train(trial: Trial, corpus: Corpus, library: Library, out: Path) -> None:
    """Stores the trial's record in `out`. Needs a process of its own."""
    scale = len(make_workload(trial.run, corpus, library).initial) / trial.parameters
    ranks = trial.run.ranks
    with scaled_hosts(trial.link, ranks, scale), tempfile.TemporaryDirectory() as folder:
        function = partial(run_rank, trial, corpus, library, out, Path(folder))
        launcher.launch(trial.link, ranks, function, [__name__, "torch._dynamo"])
