# SPDX-License-Identifier: Apache-2.0
"""What the training loop needs of a model and its data."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from itertools import islice

import torch
from torch import Tensor

from .settings import SOURCES, Run


def tensors_of(flat: Tensor, shapes: list[torch.Size]) -> list[Tensor]:
    """Views the last dimension of `flat` as tensors of these shapes."""
    parts = flat.split([shape.numel() for shape in shapes], -1)
    return [part.unflatten(-1, shape) for part, shape in zip(parts, shapes)]


def distribute(batch: Tensor, ranks: int, skew: bool) -> Tensor:
    """Divides a batch, whose row i is from source i % SOURCES, into [ranks, rows, ...]."""
    if skew:
        order = (torch.arange(len(batch)) % SOURCES).argsort(stable=True)
    else:
        order = torch.randperm(len(batch))
    return batch[order].unflatten(0, (ranks, -1))


class Workload(ABC):
    """Weights and gradients are flat vectors of the parameters that are not frozen."""

    validation_batches, validation_rows = 48, 32
    curve_batches: int | None = None  # A validation curve takes only this many batches.

    def __init__(self, module: torch.nn.Module) -> None:
        self.module = module.eval()  # no dropout
        self.parameters = [each for each in module.parameters() if each.requires_grad]
        self.shapes = [parameter.shape for parameter in self.parameters]
        self.initial = torch.nn.utils.parameters_to_vector(self.parameters).detach()

    @abstractmethod
    def sample(self, rows: int, generator: torch.Generator, held_out: bool = False) -> Tensor:
        """A batch. If the data has sources, row i is from source i % SOURCES."""

    @abstractmethod
    def loss(self, batch: Tensor) -> Tensor:
        """The module's mean loss."""

    def round_to_bfloat16(self) -> None:
        """Rounds the initial weights, including the frozen ones."""
        for tensor in (self.initial, *self.module.parameters()):
            tensor.data = tensor.data.bfloat16().float()

    def batches(self, run: Run) -> Iterator[Tensor]:
        """The global batch of each step, which is the same for every method and rank count."""
        generator = torch.Generator().manual_seed(run.seed)
        return (self.sample(run.batch, generator) for _ in range(run.steps))

    def backward(self, weights: Tensor, batches: Tensor, gradients: Tensor) -> float:
        """Writes each rank's gradient into `gradients`, [ranks, n], and returns the mean loss.

        `weights` is [ranks, n], or [1, n] if all ranks have the same.
        """
        total = 0.0
        for own_weights, batch, gradient in zip(weights.expand_as(gradients), batches, gradients):
            torch.nn.utils.vector_to_parameters(own_weights, self.parameters)
            loss = self.loss(batch)
            parts = torch.autograd.grad(loss, self.parameters)
            torch.cat([part.flatten() for part in parts], out=gradient)
            total += loss.item()
        return total / len(batches)

    def validation_data(self, generator: torch.Generator) -> Iterator[Tensor]:
        """Yields batches of equal size."""
        for _ in range(self.validation_batches):
            yield self.sample(self.validation_rows, generator, held_out=True)

    def validation_loss(self, weights: Tensor, batches: int | None = None) -> float:
        """The loss on all or the first held-out batches, which are the same for every run."""
        torch.nn.utils.vector_to_parameters(weights, self.parameters)
        generator = torch.Generator().manual_seed(0)
        was_training = self.module.training
        self.module.eval()
        with torch.no_grad():
            data = islice(self.validation_data(generator), batches)
            losses = [float(self.loss(batch)) for batch in data]
        self.module.train(was_training)
        return sum(losses) / len(losses)
