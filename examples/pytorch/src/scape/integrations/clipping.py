# SPDX-License-Identifier: Apache-2.0
"""Defers a framework's gradient clipping to the optimizer's step, which knows the ranks' mean."""

from __future__ import annotations

import math
import warnings
from typing import Any, NoReturn

import torch

from ..optimizer import SparseOptimizer


class PendingNorm(torch.Tensor):  # type: ignore[misc]
    """A gradient norm that cannot be read yet. The optimizer's step makes it a plain tensor."""

    @classmethod
    def __torch_function__(cls, *args: Any, **kwargs: Any) -> NoReturn:
        raise RuntimeError(
            "scape: the gradient norm is known only after optimizer.step(); read the result of "
            "clip_grad_norm_ then. The step skips non-finite gradients by itself"
        )

    def __repr__(self) -> str:
        return "PendingNorm()"


class DeferredClipping:
    """Clipping requests for the next step of one optimizer."""

    def __init__(self, optimizer: SparseOptimizer) -> None:
        self._optimizer = optimizer
        self._norm: torch.Tensor | None = None
        self._own_limit: float | None = None
        self._watched: tuple[torch.Tensor, int] | None = None
        self._warned = False

    def parameters(self) -> list[torch.Tensor]:
        """Returns the parameters whose gradients the step clips."""
        groups = self._optimizer.param_groups
        return [p for group in groups for p in group["params"] if p.requires_grad]

    def request(self, max_norm: float) -> torch.Tensor:
        """Returns the norm before clipping, which `finish` fills in. The smallest of the requests
        and the optimizer's own `max_grad_norm` applies, as if each had clipped in turn."""
        if not max_norm > 0:
            raise ValueError(f"scape: the norm to clip to is {max_norm}, expected more than 0")
        limit = self._optimizer.max_grad_norm
        if self._norm is None:
            self._own_limit = limit
            self._norm = torch.empty(()).as_subclass(PendingNorm)
        self._optimizer.max_grad_norm = min(limit or math.inf, float(max_norm))
        return self._norm

    def finish(self, overflow: bool = False) -> None:
        """Call it after the step, or after GradScaler has left the step out for an `overflow`."""
        norm, self._norm = self._norm, None
        if norm is None:
            return
        norm.__class__ = torch.Tensor
        value = torch.tensor(math.inf) if overflow else self._optimizer.gradient_norm()
        norm.data = value.to(self._optimizer.param_groups[0]["params"][0].device)
        self._optimizer.max_grad_norm = self._own_limit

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
