# SPDX-License-Identifier: Apache-2.0
"""Defers a framework's gradient clipping to the optimizer's step, which knows the ranks' mean."""

from __future__ import annotations

import math
import warnings

import torch

from ..gradient_watch import GradientWatch
from ..optimizer import SparseOptimizer
from .sketch import mean_gradient_norm


class DeferredClipping:
    """Clipping requests for one optimizer's current gradients. They end with its next step, or when
    the script clears the gradients without one."""

    def __init__(self, optimizer: SparseOptimizer) -> None:
        self._optimizer = optimizer
        self._norm: torch.Tensor | None = None
        self._limit: float | None = None  # as requested
        self._own_limit: float | None = None
        self._gradients = GradientWatch(optimizer)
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
        self.check()
        optimizer = self._optimizer
        if self._limit is None or optimizer.max_grad_norm != self._limit:
            self._own_limit = optimizer.max_grad_norm
        self._limit = min(self._own_limit or math.inf, self._limit or math.inf, float(max_norm))
        optimizer.max_grad_norm = self._limit
        self._gradients.mark(self._on_new_gradients)

    def norm(self) -> torch.Tensor:
        """Collective. Returns an estimate of the mean gradient's norm before clipping. If the step
        clips and sends the whole gradient unquantized, `finish` writes the exact norm into it."""
        self.check()
        self._optimizer._follow_listing()
        sync = self._optimizer._sync
        tables = [bucket.table for bucket in sync.buckets]
        own = sync.local.own_square() if sync.local.parameters else None
        self._norm = mean_gradient_norm(tables, sync.replicas.group, own)
        self._gradients.mark(self._on_new_gradients)
        return self._norm

    def check(self) -> None:
        """Call it before the step."""
        self._gradients.check()

    def finish(self) -> None:
        """Call it after the step, also if GradScaler has left that out."""
        optimizer, norm = self._optimizer, self._norm
        if norm is not None and optimizer.max_grad_norm and self._is_lossless():
            norm.copy_(torch.where(norm.isfinite(), optimizer.gradient_norm(), norm))
        self.withdraw()

    def withdraw(self) -> None:
        """Ends the requests. A limit that the script has set meanwhile stays."""
        if self._limit is not None and self._optimizer.max_grad_norm == self._limit:
            self._optimizer.max_grad_norm = self._own_limit
        self._limit = self._norm = self._watched = None
        self._gradients.release()

    def _on_new_gradients(self, cleared: bool) -> None:
        if cleared:
            self.withdraw()
            return
        self._norm = None
        if self._limit is not None:
            self._gradients.mark(self._on_new_gradients)
            self._optimizer._audit.warn(
                "a backward pass adds to gradients that were to be clipped. scape clips in the "
                "step, so the limit applies to their sum; clip after the last backward pass"
            )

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
