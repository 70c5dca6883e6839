# SPDX-License-Identifier: Apache-2.0
"""A step with `overlap_backward` in which a script has dropped gradients or repeated a pass.

Other ranks learn of a drop only in step(), so the ranks just have to call step() equally often, as
without the overlap. A rank that has sent nothing yet removes the dropped gradients locally.
Otherwise the gradient exchange is "void": all ranks complete it as a skipped step. If every rank
has kept copies of the gradients that it computed after the drop, a second exchange sends those.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import torch

# An exchange that dropped gradients have invalidated adds this value to the skip flag. A non-finite
# gradient adds 1 or more. Both skip the step, but only the latter lowers the loss scale.
VOID = 2.0**-30
# step() raises after this many consecutive steps in which dropping gradients lost information.
MOST_IN_A_ROW = 8

ADVICE = (
    "Lower the batch size if memory is short, keep other backward passes away with "
    "backward(inputs=...) or by freezing, or leave overlap_backward off"
)


@dataclass
class Drop:
    """One rank's record of a step in which the script discarded gradients or repeated a backward
    pass. Parameters are identified by their index in the GradientQueue.

    Attributes:
        cause: what the script did, for warnings and errors.
        is_void: whether the exchange must be skipped, because gradients cannot be taken back.
        is_whole: whether all gradients have been cleared at some point.
        cleared: the parameters whose dropped gradients have reached the engines.
        copies: the gradients computed since all were cleared, if a second exchange is possible.
            They are kept on the host, because a drop often follows an out-of-memory error.
        is_repeated: whether that exchange has run.
    """

    cause: str
    is_void: bool = False
    is_whole: bool = False
    cleared: set[int] = field(default_factory=set)
    copies: dict[int, torch.Tensor] = field(default_factory=dict)
    is_repeated: bool = False

    def copy(self, batch: dict[int, torch.Tensor]) -> None:
        """Accumulates the gradients into their host copies. Waits for the device."""
        for k, gradient in batch.items():
            copy = gradient.to("cpu", torch.float32, copy=True)
            self.copies[k] = copy.add_(self.copies[k]) if k in self.copies else copy

    def cost(self, is_lossless: bool) -> str | None:
        """Describes what the drop has cost the finished step, or returns None if nothing was
        lost."""
        if self.is_void and not self.is_repeated:
            return "gradients had been sent, so all ranks have skipped the step"
        if self.cleared and not is_lossless:
            return "the gradients were in this rank's error-feedback residual, which was cleared"
        return None
