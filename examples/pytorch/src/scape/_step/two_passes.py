# SPDX-License-Identifier: Apache-2.0
"""Refuses methods such as SAM, which need gradients that `overlap_backward` has freed."""

from __future__ import annotations


class TwoPassGuard:
    """Detects methods such as SAM, which read gradients, clear them, and run backward again.

    A script that logs gradients and discards a bad batch looks the same, except that it also reads
    gradients in ordinary steps. It is rejected only if it discards a pass in two steps in a row.
    """

    def __init__(self) -> None:
        self._has_read = self._has_repeated = False  # Both flags describe the current step.
        self._logs = False  # whether the last step has read gradients and kept them

    def note_read(self) -> None:
        self._has_read = True

    def expect_one_pass(self) -> None:
        """Raises RuntimeError if the script seems to use a two-pass method. Call it when a backward
        pass begins after the gradients of a successful one were cleared."""
        self._has_repeated = True
        if self._has_read and not self._logs:
            raise RuntimeError(
                "scape: this step has read its gradients, cleared them and begun another backward "
                "pass, as two-pass methods such as SAM do. With overlap_backward they were None. "
                "Take the first pass's gradients with torch.autograd.grad, or leave "
                "overlap_backward off"
            )

    def end_step(self, has_failed_pass: bool) -> None:
        if not has_failed_pass:
            self._logs = self._has_read and not self._has_repeated
        self._has_read = self._has_repeated = False
