# SPDX-License-Identifier: Apache-2.0
"""Refuses methods such as SAM, which need gradients that `overlap_backward` has freed."""

from __future__ import annotations

import math

import torch

from .drop import MOST_IN_A_ROW


class TwoPassGuard:
    """Detects methods such as SAM, which read gradients, clear them, and run backward again.

    A script that inspects its gradients and discards a bad batch does the same, but goes on with
    another batch, and only now and then. SAM finds no gradients and leaves the weights as they
    are, so its second pass has the loss of the first. Dropout hides that, but not that every step
    has a second pass.
    """

    def __init__(self) -> None:
        # These flags describe the current step.
        self._has_run = self._has_read = self._has_repeated = False
        self._logs = False  # whether the last step has read gradients and kept them
        self._in_a_row = 0  # the steps before this one that have read and repeated
        self._loss: torch.Tensor | None = None  # of the first pass since gradients were cleared

    def note_read(self) -> None:
        self._has_read = True

    def note_pass(self, loss: torch.Tensor | None) -> None:
        self._has_run, self._loss = True, loss if self._loss is None else self._loss

    def expect_one_pass(self, loss: torch.Tensor | None) -> None:
        """Raises RuntimeError if the script seems to use a two-pass method. Call it when a backward
        pass of `loss` begins after the gradients of a successful one were cleared. Waits for the
        device if the script has read a gradient."""
        self._has_repeated = True
        is_suspect = self._has_read and not self._logs
        if is_suspect and (self._in_a_row + 1 >= MOST_IN_A_ROW or self._repeats(loss)):
            raise RuntimeError(
                "scape: this step has read its gradients, cleared them and begun another backward "
                "pass, as two-pass methods such as SAM do. With overlap_backward they were None. "
                "Take the first pass's gradients with torch.autograd.grad, or leave "
                "overlap_backward off"
            )
        self._loss = None

    def end_step(self, has_failed_pass: bool) -> None:
        # A second exchange of the same step has no pass of its own.
        if self._has_run and not has_failed_pass:
            self._logs = self._has_read and not self._has_repeated
            self._in_a_row = self._in_a_row + 1 if self._has_read and self._has_repeated else 0
        self._has_run = self._has_read = self._has_repeated = False
        self._loss = None

    def _repeats(self, loss: torch.Tensor | None) -> bool:
        """Returns whether `loss` is that of the discarded pass. Different batches can agree by
        chance in 16 bits, or in an Inf or a 0, so those do not count."""
        if loss is None or self._loss is None or loss.element_size() < 4:
            return False
        value = float(loss)
        return 0 < abs(value) < math.inf and value == float(self._loss)
