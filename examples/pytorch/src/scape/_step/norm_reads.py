# SPDX-License-Identifier: Apache-2.0
"""Keeps a script that skips steps by their gradient norm from skipping all further ones.

Before a step, the optimizer can only report the norm of an earlier one, and only a step refreshes
it. A script that finds it too large and discards its gradients would thus read it again for ever.
A script that only logs the norm, and skips for another reason, must keep seeing it.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable

import torch

from .._model.parameters import Parameter
from .._torch import internals
from .._torch.patches import Patch, wrap
from .gradient_queue import get_gradient
from .replica import Replica

# This attribute marks a gradient as known. It holds the tensor's version once it was set to zeros,
# and otherwise None. A mark, unlike a reference, does not keep the gradient in memory.
_KNOWN = "_scape_known"

# A script skips by the norm if that is SPIKE times the last one that it has read before a step, or
# if it skips MOST_SKIPS steps in a row while it reads the norm.
SPIKE, MOST_SKIPS = 2, 16

_readers: weakref.WeakSet[NormReads] = weakref.WeakSet()


def _zero_module(
    zero_grad: Callable[..., None], self: torch.nn.Module, set_to_none: bool = True
) -> None:
    zero_grad(self, set_to_none)
    if not (set_to_none or torch.compiler.is_compiling()):
        for reader in _readers:
            if any(p is reader.watched for p in self.parameters()):
                reader.note_zeroed()


class NormReads:
    """Notices that a script has read the norm, discarded its gradients, and made new ones. It
    watches one gradient, and needs no communication.

    Attributes:
        watched: the parameter whose gradient is watched.
    """

    def __init__(self) -> None:
        self.watched: torch.Tensor | None = None
        self._attempts = 0  # The sets of gradients since the last step for which the norm was read.
        # The last norm that the script has read, and the last one that it has then stepped with.
        self._read: torch.Tensor | float = 0.0
        self._accepted: torch.Tensor | float | None = None

    def before_step(self) -> None:
        if self._attempts and self._is_known():
            self._accepted = self._read

    def note_step(self, parameters: Iterable[Parameter]) -> None:
        self._attempts = 0
        self._watch(parameters)

    def note_skip(self) -> None:
        self._attempts = max(self._attempts, 2)

    def note_zeroed(self) -> None:
        """Call it after the gradients were set to zeros in place."""
        if (gradient := self._gradient()) is not None:
            setattr(gradient, _KNOWN, internals.version_of(gradient))

    def has_skipped(
        self, replica: Replica, parameters: Iterable[Parameter], norm: torch.Tensor | float
    ) -> bool:
        """Records a read of the norm. Returns whether the script has skipped a step because of it,
        and warns once if so. It waits for the device only after a skipped step."""
        self._read = norm.clone() if isinstance(norm, torch.Tensor) else norm
        if replica.in_step:  # overlap_backward has taken the gradients, so the step will follow.
            return False
        if not self._is_known():
            self._attempts += self._watch(parameters)
        if self not in _readers:
            _readers.add(self)
            wrap(Patch.MODULE_ZERO_GRAD, _zero_module)
        if self._attempts <= 1:
            return False
        is_spike = self._accepted is not None and norm > SPIKE * self._accepted
        if not (is_spike or self._attempts > MOST_SKIPS):
            return False
        self._read = self._accepted or 0.0
        replica.audit.warn(
            "the script has read the gradient norm and skipped a step. That norm was of an "
            "earlier step, which has been applied, so it is 0 until the next step(). Rely on "
            "clipping, or skip by the ranks' mean loss"
        )
        return True

    def _gradient(self) -> torch.Tensor | None:
        return None if self.watched is None else get_gradient(self.watched)

    def _is_known(self) -> bool:
        if (gradient := self._gradient()) is None:
            return False
        return getattr(gradient, _KNOWN, -1) in (None, internals.version_of(gradient))

    def _watch(self, parameters: Iterable[Parameter]) -> bool:
        """Marks the first gradient as known, and returns whether there is one."""
        tensors = (p.tensor for p in parameters)
        self.watched = next((t for t in tensors if get_gradient(t) is not None), None)
        if (gradient := self._gradient()) is not None:
            setattr(gradient, _KNOWN, None)
        return gradient is not None
