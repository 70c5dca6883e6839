# SPDX-License-Identifier: Apache-2.0
"""Defers a framework's gradient clipping to the optimizer's step, which knows the ranks' mean."""

from __future__ import annotations

import math
import warnings

import torch

from ..optimizer import SparseOptimizer
from .sketch import mean_gradient_norm


class DeferredClipping:
    """Clipping requests for the next step of one optimizer."""

    def __init__(self, optimizer: SparseOptimizer) -> None:
        self._optimizer = optimizer
        self._norm: torch.Tensor | None = None
        self._requested = False
        self._own_limit: float | None = None
        self._watched: tuple[torch.Tensor, int] | None = None
        self._warned = False

    def parameters(self) -> list[torch.Tensor]:
        """Returns the parameters whose gradients the step clips."""
        groups = self._optimizer.param_groups
        return [p for group in groups for p in group["params"] if p.requires_grad]

    def request(self, max_norm: float) -> None:
        """The smallest of the requests and the optimizer's own `max_grad_norm` applies, as if each
        had clipped in turn."""
        if not max_norm > 0:
            raise ValueError(f"scape: the norm to clip to is {max_norm}, expected more than 0")
        limit = self._optimizer.max_grad_norm
        if not self._requested:
            self._requested, self._own_limit = True, limit
        self._optimizer.max_grad_norm = min(limit or math.inf, float(max_norm))

    def norm(self) -> torch.Tensor:
        """Collective. Returns an estimate of the mean gradient's norm before clipping. If the step
        clips and sends the whole gradient unquantized, `finish` writes the exact norm into it."""
        self._norm = mean_gradient_norm(self.parameters(), self._optimizer._process_group)
        return self._norm

    def finish(self) -> None:
        """Call it after the step, also if GradScaler has left that out."""
        optimizer, norm, self._norm = self._optimizer, self._norm, None
        if norm is not None and optimizer.max_grad_norm and self._is_lossless():
            norm.copy_(torch.where(norm.isfinite(), optimizer.gradient_norm(), norm))
        if self._requested:
            self._requested, optimizer.max_grad_norm = False, self._own_limit

    def _is_lossless(self) -> bool:
        dense = all(settings.density == 1 for settings in self._optimizer._settings())
        return dense and self._optimizer._options["wire"] == "float32"

    def watch(self) -> None:
        """Call it when the gradients are as the step expects them: after backward or unscaling."""
        groups = self._optimizer.param_groups
        gradients = (p.grad for group in groups for p in group["params"] if p.grad is not None)
        gradient = next(gradients, None)
        self._watched = None if gradient is None else (gradient, gradient._version)

    def warn_if_clipped_locally(self) -> None:
        """Warns once if gradients were changed in place since `watch`."""
        watched, self._watched = self._watched, None
        if watched is None or self._warned or watched[0]._version == watched[1]:
            return
        self._warned = True
        warnings.warn(
            "scape: gradients were changed between backward and step, where they are each rank's "
            "own and not yet averaged. If that was torch's clip_grad_norm_, the result differs "
            "from DDP's: use the framework's clipping instead",
            stacklevel=3,
        )
