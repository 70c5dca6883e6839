# SPDX-License-Identifier: Apache-2.0
"""Accelerate's wrapper around an optimizer of scape's."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Callable

import torch
from accelerate.optimizer import AcceleratedOptimizer

from ..._host import rank_files
from ...optimizer import SparseOptimizer
from .clipping import DeferredClipping
from .conversion import share_loss_scale


class PreparedOptimizer(AcceleratedOptimizer):  # type: ignore[misc]
    """What `prepare` returns for an optimizer. Its attribute `optimizer` is scape's."""

    def __init__(self, optimizer: SparseOptimizer, scaler: torch.amp.GradScaler | None) -> None:
        share_loss_scale(scaler, optimizer)
        super().__init__(optimizer, device_placement=False, scaler=scaler)
        self.clipping = DeferredClipping(optimizer)
        self.state_to_save: dict[str, Any] | None = None
        self.file_to_load: Path | None = None

    def trains(self, model: torch.nn.Module) -> bool:
        own = {id(p) for group in self.param_groups for p in group["params"]}
        return any(id(p) in own for p in model.parameters())

    def step(self, closure: Callable[[], float] | None = None) -> None:
        if not self.gradient_state.sync_gradients:
            return
        self.clipping.check()
        self.clipping.warn_if_clipped_locally()
        super().step(closure)
        if self.scaler is not None and self.optimizer.overlap_backward:  # only the step can tell
            self._is_overflow = bool(self.optimizer.report()["skipped"])
        self.clipping.finish()

    def zero_grad(self, set_to_none: bool | None = None) -> None:
        super().zero_grad(set_to_none)
        if self.gradient_state.sync_gradients:
            self.clipping.withdraw()

    def state_dict(self) -> Any:
        return super().state_dict() if self.state_to_save is None else self.state_to_save

    def load_state_dict(self, state_dict: Any) -> None:
        file = self.file_to_load
        super().load_state_dict(
            state_dict if file is None else rank_files.located(state_dict, file)
        )
