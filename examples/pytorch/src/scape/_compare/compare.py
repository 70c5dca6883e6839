# SPDX-License-Identifier: Apache-2.0
"""The function `scape.compare`, which turns the ranks' records into curves."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import fields
from typing import Any

import torch
from torch import nn

from ..options import Options
from .comparison import Comparison, Curves
from .job import METHODS, Job, device_of
from .processes import Ranks, running
from .progress import Progress

_Steps = list[list[float]]  # For step 0 and each later one, it has the losses of all ranks.


def compare(
    model: Callable[[], nn.Module],
    batches: Callable[[], Iterable[Any]],
    loss: Callable[[nn.Module, Any], torch.Tensor],
    *,
    optimizer: Callable[[nn.Module], torch.optim.AdamW],
    steps: int,
    validation: Iterable[Any] | None = None,
    schedule: Callable[[torch.optim.Optimizer], torch.optim.lr_scheduler.LRScheduler] | None = None,
    max_grad_norm: float | None = None,
    before_step: Callable[[int, nn.Module, torch.optim.Optimizer], object] | None = None,
    options: Options | None = None,
    seeds: int = 3,
    ranks: int = 2,
    evaluations: int = 10,
    device: str | torch.device = "cpu",
    progress: bool = True,
) -> Comparison:
    """Trains a model with AdamW and with `SparseAdamW` on this machine, and compares their losses.

    Call it from a plain script or a notebook, without torchrun. It starts its own ranks, which talk
    over the loopback interface and have ended when it returns or raises. AdamW gets the ranks' mean
    gradient, as under DistributedDataParallel. It compares losses, not speed.

    The functions may be lambdas or closures. They run in the ranks, on copies of what they capture,
    so they change nothing in the caller. The global generators of torch, NumPy and Python are
    seeded for them. A seed's two runs have the same initial weights, batches and dropout.

    Args:
        model: returns a new model, which is moved to `device` and put into training mode.
        batches: returns one epoch of batches, such as a DataLoader or a generator, and is called
            again when that ends. Do not shard it: in each step, every rank takes another batch.
            Tensors, also those in dicts, lists and tuples, are moved to `device`.
        loss: takes the model and a batch, and returns a scalar tensor. It may use `torch.autocast`.
        optimizer: takes the model, and returns your `torch.optim.AdamW`. scape keeps its groups,
            rates, betas and weight decay.
        steps: the length of each run. Take several hundred, since scape's warm-up lasts 64.
        validation: a list of batches or a DataLoader, evaluated in eval mode. Its batches have
            equal weight. Without it, the table shows the training loss.
        schedule: takes the optimizer, and returns a scheduler, which is stepped after every step.
        max_grad_norm: clips the norm of the mean gradient, for both optimizers.
        before_step: takes the step's number from 0, the model and the optimizer. It may freeze
            or unfreeze parameters, for example.
        options: keyword arguments of `SparseAdamW`, which override `recipe="recommended"`. With
            `"optimizer_class": scape.SparseMuon` they are that one's, and Muon trains the hidden
            matrices of the baseline too.
        seeds: the number of runs with each optimizer.
        ranks: the number of processes, each with its own copy of the model.
        evaluations: the number of evenly spaced steps at which the losses are recorded.
        device: the CPU, or one GPU, which all ranks share.
        progress: whether each run shows its progress on stderr.

    Returns:
        A `Comparison`. It prints as a table, and its method `plot` draws the losses.

    Raises:
        TypeError: if an argument or a function's result has the wrong type, or if a function
            captures what cannot be pickled, such as an open file.
        ValueError: if a value is invalid, or if the weights or batches differ despite the seed.
        RuntimeError: if a rank dies, or a function raises. A function's TypeError or ValueError
            stays one. The message has the rank's traceback, where your script is <dynamic-code>.
    """
    given = {**locals(), "options": {} if options is None else options, "device": device_of(device)}
    job = Job(**{field.name: given[field.name] for field in fields(Job)})
    trained, validated = defaultdict(list), defaultdict(list)
    ends = job.evaluated_steps()
    with running(job) as processes:
        for seed in range(seeds):
            inputs: dict[int, str] = {}
            for method in METHODS:
                name = job.baseline if method == "DDP" else method
                line = Progress(f"seed {seed + 1} of {seeds}, {name}", steps) if progress else None
                training, evaluated = _follow_run(processes, steps, inputs, line)
                spans = zip([0, *ends], ends)
                trained[method].append([_mean(training[a + 1 : b + 1]) for a, b in spans])
                if validation is not None:
                    validated[method].append([_mean([evaluated[step]]) for step in (0, *ends)])
    return Comparison(
        Curves(ends, trained["DDP"], trained["scape"]),
        Curves([0, *ends], validated["DDP"], validated["scape"]) if validated else None,
        job.baseline,
    )


def _follow_run(
    ranks: Ranks, steps: int, inputs: dict[int, str], progress: Progress | None
) -> tuple[_Steps, _Steps]:
    """Returns the training and the validation losses. `inputs` keeps each step's hash, which all
    ranks of a seed's two runs must share."""
    training: _Steps = []
    validation: _Steps = []
    for step in range(steps + 1):
        records = ranks.next_records()
        if any(inputs.setdefault(step, each.inputs) != each.inputs for each in records):
            fault = (
                f"batches() gave step {step} other data" if step else "model() gave other weights"
            )
            raise ValueError(
                f"scape: {fault} with the same seed. Make a new object in each call, and give any "
                "generator of its own a seed"
            )
        training.append([loss for each in records for loss in each.training])
        validation.append([loss for each in records for loss in each.validation])
        if progress is not None:
            progress.update(step, training[-1])
    return training, validation


def _mean(steps: _Steps) -> float:
    return sum(map(sum, steps)) / sum(map(len, steps))
