# SPDX-License-Identifier: Apache-2.0
"""A workload with a fixed set of examples."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from .workload import Workload


class DatasetWorkload(Workload):
    """The first `held_out` examples validate. Training draws from the others with replacement."""

    def __init__(self, module: torch.nn.Module, examples: Tensor, held_out: int) -> None:
        super().__init__(module)
        if len(examples) <= held_out:
            raise ValueError(f"the data has {len(examples)} examples, and {held_out} are held out")
        self.module.train()
        self.held_out, self.training = examples[:held_out], examples[held_out:]

    def batch_of(self, examples: Tensor, generator: torch.Generator) -> Tensor:
        """A subclass appends the random numbers of its loss here, so every method gets the same."""
        return examples

    def sample(self, rows: int, generator: torch.Generator, held_out: bool = False) -> Tensor:
        examples = self.held_out if held_out else self.training
        chosen = torch.randint(len(examples), (rows,), generator=generator)
        return self.batch_of(examples[chosen], generator)

    def validation_data(self, generator: torch.Generator) -> Iterator[Tensor]:
        for examples in self.held_out.split(self.validation_rows):
            yield self.batch_of(examples, generator)
