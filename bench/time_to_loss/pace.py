# SPDX-License-Identifier: Apache-2.0
"""A module with the small model's gradient and a large model's timing."""

from __future__ import annotations

import time
from functools import partial
from itertools import accumulate

import torch
from torch import Tensor

from ..convergence.workload import Workload, tensors_of

FORWARD = 1 / 3  # of the compute


def sleep_until(moment: float) -> float:
    """Returns how late it ends."""
    if (seconds := moment - time.monotonic()) > 0:
        time.sleep(seconds)
    return time.monotonic() - moment


class PacedModel(torch.nn.Module):  # type: ignore[misc,unused-ignore]
    """The backward pass yields the gradients from last to first, at an even pace per parameter."""

    def __init__(self, workload: Workload) -> None:
        super().__init__()
        self.workload = workload
        tensors = tensors_of(workload.initial, workload.shapes)
        self.tensors = torch.nn.ParameterList(tensor.clone() for tensor in tensors)
        self.late = 0.0  # seconds, of the last gradient

    def hold(self, moment: float, _gradient: Tensor) -> None:
        self.late = sleep_until(moment)

    def flat(self) -> Tensor:
        return torch.cat([tensor.detach().flatten() for tensor in self.tensors])

    def forward(self, batch: Tensor, end: float, seconds: float) -> Tensor:
        """Both passes together last `seconds`, until the moment `end`."""
        weights = self.flat()[None]
        gradient = torch.empty_like(weights)
        self.workload.backward(weights, batch[None], gradient)
        parts = tensors_of(gradient[0], self.workload.shapes)
        offsets = accumulate((part.numel() for part in parts), initial=0)
        pace = (1 - FORWARD) * seconds / gradient.numel()
        terms = []
        for tensor, part, offset in zip(self.tensors, parts, offsets):
            term = (tensor * part).sum()  # whose gradient is `part`
            if tensor.dim() > 1:
                term.register_hook(partial(self.hold, end - pace * offset))
            terms.append(term)
        sleep_until(end - (1 - FORWARD) * seconds)
        return torch.stack(terms).sum()
