# SPDX-License-Identifier: Apache-2.0
"""The README's optimizer and its dense peer, with the same hyperparameters."""

from __future__ import annotations

from typing import Any

import scape
import torch

from .llama import Llama

BETAS = 0.9, 0.95
MAX_GRAD_NORM = 1.0


class ClippedAdamW(torch.optim.AdamW):  # type: ignore[misc]
    """torch's fused AdamW after clip_grad_norm_. It does not communicate."""

    def __init__(self, model: Llama, lr: float) -> None:
        super().__init__(model.parameter_groups(), lr, BETAS, fused=True)
        self.weights = list(model.parameters())

    def step(self) -> None:
        torch.nn.utils.clip_grad_norm_(self.weights, MAX_GRAD_NORM)
        super().step()

    def deliver(self) -> None:
        """No update is delayed."""


def sparse_adamw(model: Llama, lr: float, **changes: Any) -> Any:
    options = {"recipe": "recommended", "max_grad_norm": MAX_GRAD_NORM, **changes}
    return scape.SparseAdamW(model.parameter_groups(), lr, BETAS, model=model, **options)
