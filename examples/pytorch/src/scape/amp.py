# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

from functools import wraps
from typing import Any, Iterable

import torch

from ._step import health
from ._torch.internals import HookedGradScaler
from ._watch import loss_scale, torch_guards
from .optimizer import SparseOptimizer


class GradScaler(HookedGradScaler):
    """torch.amp.GradScaler whose scale falls on all ranks when one of them has an Inf.

    With torch's own all ranks skip the step too, but each has a scale of its own.
    `overlap_backward` needs this one, which keeps the gradients in `grad` until the step.
    """

    @wraps(HookedGradScaler.__init__, assigned=())
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.is_enabled():
            loss_scale.scalers.add(self)

    def scale(self, outputs: Any) -> Any:
        if self.is_enabled():
            health.note_loss(self, outputs)
        if not (self.is_enabled() and torch_guards.consumers):
            return super().scale(outputs)
        if isinstance(outputs, Iterable) and not torch.is_tensor(outputs):
            each = map(self.scale, outputs)
            return type(outputs)(each) if isinstance(outputs, (list, tuple)) else each
        scaled = super().scale(outputs)
        loss_scale.attach(scaled)
        return scaled

    def _scape_after_unscale(
        self, optimizer: torch.optim.Optimizer, found: dict[torch.device, torch.Tensor]
    ) -> None:
        if isinstance(optimizer, SparseOptimizer):
            optimizer._training.health.scaler = self
            optimizer._any_rank(found)
