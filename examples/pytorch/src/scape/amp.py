# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

from typing import Any, Iterable

import torch

from ._step import loss_scale
from ._step.backward import any_hooks
from .optimizer import SparseOptimizer


class GradScaler(torch.amp.GradScaler):
    """torch.amp.GradScaler whose scale falls on all ranks when one of them has an Inf.

    With torch's own all ranks skip the step too, but each has a scale of its own.
    `overlap_backward` needs this one, which tells the backward pass its scale.
    """

    def scale(self, outputs: Any) -> Any:
        if not (self._enabled and any_hooks()):
            return super().scale(outputs)
        if isinstance(outputs, Iterable) and not torch.is_tensor(outputs):
            each = map(self.scale, outputs)
            return type(outputs)(each) if isinstance(outputs, (list, tuple)) else each
        scaled = super().scale(outputs)
        loss_scale.attach(scaled, self._scale)
        return scaled

    def _unscale_grads_(
        self, optimizer: torch.optim.Optimizer, *args: Any, **kwargs: Any
    ) -> dict[torch.device, torch.Tensor]:
        found = super()._unscale_grads_(optimizer, *args, **kwargs)
        if isinstance(optimizer, SparseOptimizer):
            optimizer._any_rank(found)
        return found
