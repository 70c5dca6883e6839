# SPDX-License-Identifier: Apache-2.0
"""Accelerate's optimizer wrapper, adapted to a SparseOptimizer."""

from pathlib import Path
from typing import Any, Callable

import torch
from accelerate.optimizer import AcceleratedOptimizer

from ... import _frameworks
from ..._framework_checkpoints import expect_state
from ..._frameworks import rank_files
from ...optimizer import SparseOptimizer
from .clipping import DeferredClipping
from .conversion import share_loss_scale
from .folders import SUBFOLDER

# This key counts the steps for which the scaler did not call the optimizer. It is in a parameter
# group, like a scheduler's `initial_lr`, so that checkpoints keep it.
_LEFT_OUT = "overflowed_steps"


class PreparedOptimizer(AcceleratedOptimizer):  # type: ignore[misc]
    """The wrapper that `prepare` returns. Its attribute `optimizer` is the SparseOptimizer."""

    def __init__(self, optimizer: SparseOptimizer, scaler: torch.amp.GradScaler | None) -> None:
        share_loss_scale(scaler, optimizer)
        super().__init__(optimizer, device_placement=False, scaler=scaler)
        self.clipping = DeferredClipping(optimizer)
        self.state_to_save: dict[str, Any] | None = None
        self.file_to_load: Path | None = None
        self.is_restored = False  # whether the running load has its state from elsewhere
        self.after_step: Callable[[], None] = lambda: None
        # The run's length. The last step applies its delayed weight update at once.
        self.total_steps: int | None = None

    def trains(self, model: torch.nn.Module) -> bool:
        own = {id(p) for group in self.param_groups for p in group["params"]}
        return any(id(p) in own for p in model.parameters())

    def step(self, closure: Callable[[], float] | None = None) -> None:
        if not self.gradient_state.sync_gradients:
            return
        self.clipping.check()
        super().step(closure)
        first = self.param_groups[0]
        # Under Join, only the step can tell of another rank's overflow.
        if self.scaler is not None and _frameworks.is_joinable(self.optimizer):
            self._is_overflow = bool(_frameworks.skipped(self.optimizer))
        elif self._is_overflow:
            first[_LEFT_OUT] = first.get(_LEFT_OUT, 0) + 1
        self.clipping.finish()
        if _frameworks.calls(self.optimizer) + first.get(_LEFT_OUT, 0) == self.total_steps:
            self.deliver()
        self.after_step()

    def deliver(self) -> None:
        """Applies the pending weight update of a delayed step; see scape.SparseAdamW.deliver."""
        self.optimizer.deliver()

    def zero_grad(self, set_to_none: bool | None = None) -> None:
        super().zero_grad(set_to_none)
        if self.gradient_state.sync_gradients:
            self.clipping.withdraw()

    def state_dict(self) -> Any:
        return super().state_dict() if self.state_to_save is None else self.state_to_save

    def load_state_dict(self, state_dict: Any) -> None:
        if not self.is_restored:
            expect_state(state_dict, SUBFOLDER)
            file = self.file_to_load
            super().load_state_dict(rank_files.located(state_dict, file) if file else state_dict)
