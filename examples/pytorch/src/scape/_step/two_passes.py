# SPDX-License-Identifier: Apache-2.0
"""Refuses methods such as SAM, which need gradients that `overlap_backward` has freed."""

from __future__ import annotations


class TwoPassGuard:
    """Such a method reads the first pass's gradients, clears them, and runs another pass.

    So does a script that logs gradients and drops a bad batch. But that one also reads them in
    ordinary steps, and is refused only if it drops a pass in two steps in a row.
    """

    def __init__(self) -> None:
        self._has_read = self._has_repeated = False  # in this step
        self._logs = False  # whether the last step has read gradients and kept them

    def note_read(self) -> None:
        self._has_read = True

    def expect_one_pass(self) -> None:
        """Call it when a pass follows one that has succeeded and was cleared."""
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
