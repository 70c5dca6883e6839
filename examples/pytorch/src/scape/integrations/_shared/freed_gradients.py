# SPDX-License-Identifier: Apache-2.0
"""Raises an error when a callback uses gradients that `overlap_backward` has freed.

Otherwise the callback would find `p.grad` to be None, and would usually do nothing silently.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from ... import _frameworks
from ..._torch import internals
from ...optimizer import SparseOptimizer


class _Guard(TorchFunctionMode):  # type: ignore[misc]
    def __init__(self, optimizers: list[SparseOptimizer], hook: str) -> None:
        super().__init__()
        self._optimizers, self._hook = optimizers, hook

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if getattr(function, "__self__", None) is internals.UNPATCHED_GRAD:
            self._expect_kept(args[0])
        return function(*args, **kwargs or {})

    def _expect_kept(self, tensor: torch.Tensor) -> None:
        for optimizer in filter(_frameworks.in_step, self._optimizers):
            name = _frameworks.synced_name(optimizer, tensor)
            if name is not None and tensor.requires_grad:
                raise RuntimeError(
                    f"scape: {self._hook} uses the gradient of '{name}', which "
                    "overlap_backward has sent and freed during the backward pass. Use the "
                    "framework's clipping and scape's gradient norm, change gradients with "
                    "Tensor.register_hook, or turn overlap_backward off"
                )


def refusing_gradients(optimizers: Iterable[object], hook: str) -> AbstractContextManager[Any]:
    """Returns a context in which accessing `p.grad` raises RuntimeError if one of `optimizers`
    frees that gradient during the backward pass. `hook` names the callback in the message.
    """
    freeing = [o for o in optimizers if isinstance(o, SparseOptimizer) and o.overlap_backward]
    return _Guard(freeing, hook) if freeing else nullcontext()


def allowing_gradients() -> AbstractContextManager[Any]:
    """Suspends `refusing_gradients` for scape's own functions, which a callback may call."""
    context: AbstractContextManager[Any] = internals.disable_torch_function()
    return context
