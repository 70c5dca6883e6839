# SPDX-License-Identifier: Apache-2.0
"""Defers a framework's gradient clipping to the optimizer's step.

The mean gradient over the ranks does not exist before that step.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from ... import _frameworks
from ..._frameworks import GradientWatch, replica_of, training_of
from ...optimizer import SparseOptimizer


class DeferredClipping:
    """Holds the clipping requests for one optimizer's current gradients. A request expires after
    the next step, or when the script clears the gradients without taking a step.
    """

    def __init__(self, optimizer: SparseOptimizer, with_norm: bool = True) -> None:
        """`with_norm` makes `norm()` available even with overlap_backward, at the cost of a pass
        over each gradient before it is freed.
        """
        self._optimizer = optimizer
        self._estimate = _frameworks.NormEstimate(optimizer, of_freed=with_norm)
        self._limit_is_announced = self._norm_is_late = False
        self._norm: torch.Tensor | None = None
        self._limit: float | None = None  # the limit in effect while a request is pending
        self._own_limit: float | None = None
        self._gradients = GradientWatch(optimizer)

    def parameters(self) -> list[torch.Tensor]:
        """Returns the parameters whose gradients the step clips."""
        groups = self._optimizer.param_groups
        return [p for group in groups for p in group["params"] if p.requires_grad]

    def has_taken_gradients(self) -> bool:
        """Whether overlap_backward has freed gradients that the next step is to apply."""
        return replica_of(self._optimizer).in_step

    @contextmanager
    def announcing(self, max_norm: float | None) -> Iterator[None]:
        """Sets the clipping limit early, for a backward pass after which `max_norm` will be
        requested. overlap_backward clips gradient spikes during that pass, so it needs the limit
        when the step's first gradient arrives.
        """
        optimizer = self._optimizer
        own = optimizer.max_grad_norm
        if not (optimizer.overlap_backward and max_norm and max_norm > 0 and self._limit is None):
            yield
            return
        self._limit_is_announced = True
        optimizer.max_grad_norm = min(own or math.inf, float(max_norm))
        try:
            yield
        finally:
            optimizer.max_grad_norm = own

    def request(self, max_norm: float) -> None:
        """Makes the next step clip to `max_norm`. If there are several requests, or the optimizer
        has its own `max_grad_norm`, the smallest limit applies.
        """
        if not max_norm > 0:
            raise ValueError(f"scape: the norm to clip to is {max_norm}, expected more than 0")
        self.check()
        optimizer = self._optimizer
        if self._limit is None or optimizer.max_grad_norm != self._limit:
            self._own_limit = optimizer.max_grad_norm
        self._limit = min(self._own_limit or math.inf, self._limit or math.inf, float(max_norm))
        optimizer.max_grad_norm = self._limit
        was_known = self._limit_is_announced or (self._own_limit or math.inf) < math.inf
        is_late = optimizer.overlap_backward and not (was_known or max_norm == math.inf)
        if is_late and not training_of(optimizer).is_lossless():
            replica_of(optimizer).audit.warn(
                "with overlap_backward, a limit that comes after the backward pass clips what is "
                "sent, but no longer keeps a rank's spikes out of the error-feedback residual; "
                f"also pass max_grad_norm={max_norm} among scape's options",
                "late limit",
            )
        self._gradients.mark(self._on_new_gradients)

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def norm(self) -> torch.Tensor:
        """Collective. Returns an estimate of the mean gradient's norm before clipping.

        If the step clips and sends the whole gradient unquantized, `finish` overwrites the returned
        tensor with the exact norm. With a delay or under Join, an estimate would stall on the other
        ranks, so the tensor instead holds the last applied step's norm, and `finish` refreshes it.
        With a delay, only the run's first step is estimated.
        """
        self.check()
        replica, is_joinable = replica_of(self._optimizer), _frameworks.is_joinable(self._optimizer)
        self._norm_is_late = replica.delays() or is_joinable
        if self._norm_is_late:
            self.request(math.inf)  # the step computes the norm only if it has a limit
        has_norm = replica.has_norm or is_joinable
        self._norm = None if self._norm_is_late and has_norm else self._estimate()
        if self._norm is None and self._norm_is_late:
            self._norm = self._optimizer.gradient_norm()
        if self._norm is None:
            raise RuntimeError(
                "scape: with overlap_backward, ask for the gradient norm in "
                "on_before_optimizer_step"
            )
        self._gradients.mark(self._on_new_gradients)
        return self._norm

    def check(self) -> None:
        """Checks whether the gradients were cleared or added to since clipping was requested. Call
        it before the step.
        """
        self._gradients.check()

    def finish(self) -> None:
        """Updates the tensor that `norm` returned, and withdraws the requests. Call it after the
        step, even if GradScaler skipped the step.
        """
        optimizer, norm = self._optimizer, self._norm
        if norm is not None and self._norm_is_late:
            norm.copy_(optimizer.gradient_norm())
        elif norm is not None and optimizer.max_grad_norm and training_of(optimizer).is_lossless():
            norm.copy_(torch.where(norm.isfinite(), optimizer.gradient_norm(), norm))
        self.withdraw()

    def withdraw(self) -> None:
        """Cancels the requests and restores the optimizer's own `max_grad_norm`, unless the script
        has set a new one in the meantime.
        """
        if self._limit is not None and self._optimizer.max_grad_norm == self._limit:
            self._optimizer.max_grad_norm = self._own_limit
        self._limit = self._norm = None
        self._gradients.release()

    def close(self) -> None:
        """Call it when the framework is done with the optimizer."""
        self.withdraw()
        self._estimate.close()

    def _on_new_gradients(self, cleared: bool) -> None:
        if cleared and not self.has_taken_gradients():
            if self._norm is not None and self._norm_is_late:
                training_of(self._optimizer).norm_reads.note_skip()
            self.withdraw()
            return
        self._norm = None
        if self._limit is not None:
            self._gradients.mark(self._on_new_gradients)
            _frameworks.warn(
                self._optimizer,
                "a backward pass adds to gradients that were to be clipped. scape clips in the "
                "step, so the limit applies to their sum; clip after the last backward pass",
            )
