# SPDX-License-Identifier: Apache-2.0
"""A step with `overlap_backward` in which a script has dropped gradients or repeated a pass.

No rank is told before step(), so ranks only have to call that equally often, as without the
overlap. What a rank has not sent, it removes by itself. Otherwise the exchange is void: all ranks
complete it as a skipped step. If all still have their later gradients, a second one follows.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import torch

# What a void exchange adds to the skip flag. A non-finite gradient adds 1 or more, and only that
# lowers a loss scale.
VOID = 2.0**-30
MOST_IN_A_ROW = 8  # steps that lose something to a drop

ADVICE = (
    "Lower the batch size if memory is short, keep other backward passes away with "
    "backward(inputs=...) or by freezing, or leave overlap_backward off"
)


@dataclass
class Drop:
    """One rank's record of such a step. Parameters are known by their places in the queue.

    Attributes:
        cause: for messages.
        is_void: whether the engines have gradients that they cannot give back.
        is_whole: whether all gradients have been cleared at some point.
        cleared: the parameters whose dropped gradients have reached the engines.
        copies: of the gradients since `is_whole`, if a second exchange is possible. They are on the
            host, since the device has just run out of memory.
        is_repeated: whether that exchange has run.
    """

    cause: str
    is_void: bool = False
    is_whole: bool = False
    cleared: set[int] = field(default_factory=set)
    copies: dict[int, torch.Tensor] = field(default_factory=dict)
    is_repeated: bool = False

    def copy(self, batch: dict[int, torch.Tensor]) -> None:
        """Waits for the device."""
        for k, gradient in batch.items():
            copy = gradient.to("cpu", torch.float32, copy=True)
            self.copies[k] = copy.add_(self.copies[k]) if k in self.copies else copy

    def cost(self, is_lossless: bool) -> str | None:
        """Once the step is over: what it has lost, if anything."""
        if self.is_void and not self.is_repeated:
            return "gradients had been sent, so all ranks have skipped the step"
        if self.cleared and not is_lossless:
            return "the gradients were in this rank's error-feedback residual, which went with them"
        return None
