# SPDX-License-Identifier: Apache-2.0
"""One rank of bench.gpu.resume."""

from __future__ import annotations

import gc
from typing import Any

import scape
import torch
import torch.distributed as dist
from torch.nn.attention import SDPBackend, sdpa_kernel

from . import records
from .llama import Kernels, make_llama, zipf_batches
from .llama_sizes import SIZES
from .optimizers import sparse_optimizer
from .pretrain_runs import TINY_RAMP_STEPS
from .resume import DTYPES, RANKS, RESULTS, RESUMED, SAVING, UNINTERRUPTED, Job

ROWS = 8
# These are the learning rate, the step of the save, which follows the warm-up, and the last step.
PLAN, TINY_PLAN = (1e-3, 70, 90), (1e-2, 4, 6)


def train(job: Job, run: str, dtype: str) -> None:
    size = SIZES["tiny" if job.is_tiny else "small"]
    lr, save_step, steps = TINY_PLAN if job.is_tiny else PLAN
    batches = zipf_batches(size, steps, ROWS, seed=dist.get_rank())
    model = make_llama(size, Kernels(), int(run == RESUMED), dtype)  # The load must replace these.
    changes: dict[str, Any] = {"ramp_steps": TINY_RAMP_STEPS} if job.is_tiny else {}
    optimizer = sparse_optimizer(model, lr, **changes)
    first_step, losses = 0, []
    if run != UNINTERRUPTED:
        state = {"model": model, "optimizer": optimizer}
        checkpoints = scape.Checkpoints(job.checkpoints / dtype, state)
        first_step = checkpoints.load()
    for step in range(first_step, save_step if run == SAVING else steps):
        loss = model(batches[step])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.detach())
    if run == SAVING:
        checkpoints.save(save_step)
        checkpoints.wait()
    optimizer.deliver()
    weights = [""] * RANKS
    dist.all_gather_object(weights, model.digest())
    if dist.get_rank() == 0:
        curve = torch.stack(losses).tolist()
        record = {"run": run, "dtype": dtype, "gpu": torch.cuda.get_device_name()}
        record.update(first_step=first_step, weights=weights, losses=curve)
        records.append(job.out / RESULTS, record)
        print(f"{dtype}, {run}: loss {curve[0]:.4f} to {curve[-1]:.4f}, {weights[0]}", flush=True)


def work(job: Job) -> None:
    with sdpa_kernel(SDPBackend.MATH):  # Fused attention's backward pass is not deterministic.
        for dtype in DTYPES:
            for run in job.runs:
                train(job, run, dtype)
                gc.collect()
