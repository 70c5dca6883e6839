# SPDX-License-Identifier: Apache-2.0
"""One rank of the pre-training. Between two validations, the loop never waits for the GPU."""

from __future__ import annotations

import gc
import math
import time
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from ..convergence import settings
from . import corpus
from .llama import Kernels, Llama, make_llama
from .llama_sizes import SIZES
from .optimizers import ClippedAdamW, ClippedMuon, sparse_optimizer
from .pretrain_runs import (
    CASES,
    DENSE_MUON,
    MUON,
    RANKS,
    TINY_RAMP_STEPS,
    Job,
    Run,
    options_of,
    record,
)

HELD_OUT = 0.03  # This first part of the text is for validation. Its files are a random sample.
RATE_WARMUP = 0.1  # of the steps


class Batches:
    """This rank's micro-batches on the GPU, as [step, micro-batch, row, token]."""

    def __init__(self, tokens: Any, run: Run, own: slice) -> None:
        case, length = CASES[run.case], SIZES[run.case].context + 1
        rows = tokens[: len(tokens) // length * length].reshape(-1, length)
        held_out, training = np.split(rows, [math.ceil(HELD_OUT * len(rows))])

        def upload(source: Any, order: Any) -> Tensor:
            chosen = source[order.reshape(-1, RANKS, case.rows)[:, own]]
            return torch.from_numpy(np.ascontiguousarray(chosen, np.int32)).cuda()

        count = run.steps * RANKS * case.rows
        self.epochs = count / len(training)
        random = np.random.default_rng(run.seed)
        orders = [random.permutation(len(training)) for _ in range(math.ceil(self.epochs))]
        self.training = upload(training, np.concatenate(orders)[:count])
        count = case.validation_batches * RANKS * case.rows
        self.validation = upload(held_out, np.arange(count) * len(held_out) // count)


class Training:
    def __init__(self, job: Job, run: Run, kernels: Kernels, tokens: Any) -> None:
        self.job, self.run = job, run
        self.is_dense, rank = run.is_dense, dist.get_rank()
        self.batches = Batches(tokens, run, slice(None) if self.is_dense else slice(rank, rank + 1))
        self.model: Llama = make_llama(SIZES[run.case], kernels, run.seed)
        options = options_of(run.method)
        if run.case == "tiny":
            options["ramp_steps"] = TINY_RAMP_STEPS
        self.optimizer: Any = (
            (ClippedMuon if run.method == DENSE_MUON else ClippedAdamW)(self.model, run.lr)
            if self.is_dense
            else sparse_optimizer(self.model, run.lr, run.method == MUON, **options)
        )
        self.note(
            "start",
            f"{self.batches.epochs:.2f} epochs",
            gpu=torch.cuda.get_device_name(),
            torch=torch.__version__,
            compiled=kernels.are_compiled,
            text=corpus.version_of(tokens),
            epochs=self.batches.epochs,
            options="" if self.is_dense else repr(self.optimizer).splitlines()[1],
        )

    def note(self, event: str, message: str, /, **values: Any) -> None:
        if dist.get_rank() == 0:
            record(self.job.out, self.run, event, **values)
            print(f"{self.run}: {message}", flush=True)

    def mean_over_ranks(self, values: list[Tensor]) -> list[float]:
        total = torch.stack(values).cpu().double()
        if not self.is_dense:
            dist.all_reduce(total)
            total /= RANKS
        return [round(value, 5) for value in total.tolist()]

    def step(self, lr: float, micro_batches: Tensor) -> Tensor:
        for group in self.optimizer.param_groups:
            group["lr"] = lr
        losses = []
        for rows in micro_batches:
            loss = self.model(rows) / len(micro_batches)
            loss.backward()
            losses.append(loss.detach())
        self.optimizer.step()
        self.optimizer.zero_grad()
        return torch.stack(losses).sum()

    def validate(self, step: int, losses: list[Tensor], start: float) -> None:
        # Gradients stay enabled, since no_grad() would need a second compilation.
        held_out = [self.model(rows).detach() for rows in self.batches.validation.flatten(0, 1)]
        validation, *training = self.mean_over_ranks([torch.stack(held_out).mean(), *losses])
        seconds = round(time.monotonic() - start, 2)
        self.note(
            "point",
            f"step {step}, validation loss {validation:.4f}, {seconds:.1f} s",
            step=step,
            validation=validation,
            seconds=seconds,
            training=training,
            report={} if self.is_dense else self.optimizer.report(),
        )

    def fit(self) -> None:
        steps, validations = self.run.steps, CASES[self.run.case].validations
        schedule = settings.Run(steps=steps, lr=self.run.lr, warmup=RATE_WARMUP)
        points = {steps * (index + 1) // validations for index in range(validations)}
        start, losses = time.monotonic(), []
        for step in range(steps):
            losses.append(self.step(schedule.lr_at(step), self.batches.training[step]))
            if step + 1 == steps:
                self.optimizer.deliver()
            if step + 1 in points:
                self.validate(step + 1, losses, start)
                losses = []
        if self.is_dense:
            self.note("end", "finished")
        else:
            self.expect_equal_weights()

    def expect_equal_weights(self) -> None:
        digests = [""] * RANKS
        dist.all_gather_object(digests, self.model.digest())
        if len(set(digests)) > 1:
            raise RuntimeError(f"{self.run}: the ranks' weights differ, with hashes {digests}")
        self.note("end", "all ranks have bitwise identical weights", weights=digests[0])


def work(job: Job) -> None:
    """The first rank compiles alone, so that autotuning has the GPU to itself. The others load its
    kernels from torch's cache while it trains the dense runs."""
    is_first, kernels, case = dist.get_rank() == 0, Kernels(), job.runs[0].case

    def prepare() -> Any:
        if job.compiles:
            start = time.monotonic()
            kernels.compile(SIZES[case], CASES[case].rows)
            print(
                f"rank {dist.get_rank()} compiled in {time.monotonic() - start:.0f} s", flush=True
            )
        return np.fromfile(corpus.tokens_file(job.cache, SIZES[case].vocabulary), np.uint16)

    def train(runs: list[Run]) -> None:
        for run in runs:
            Training(job, run, kernels, tokens).fit()
            gc.collect()

    if is_first:
        tokens = prepare()
    elif job.compiles:
        import torch._inductor.compile_fx  # noqa: F401 (this takes seconds, and the rank is idle)
    dist.barrier()
    if is_first:
        train([run for run in job.remaining() if run.is_dense])
    else:
        tokens = prepare()
    dist.barrier()
    runs = job.remaining()
    dist.barrier()  # All have read the results before the first rank adds to them.
    train(runs)
