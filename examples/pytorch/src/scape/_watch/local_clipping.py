# SPDX-License-Identifier: Apache-2.0
"""Refuses a step whose gradients torch's clip_grad_norm_ has clipped on each rank separately.

The step raises, and not the clipping itself, which is right for any other optimizer.
"""

import math
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch

from .._torch.patches import Patch, wrap

# The gradients that were clipped, by their id().
_clipped: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()


def install() -> None:
    wrap(Patch.CLIP, _clip)


def _clip(clip: Callable[..., Any], parameters: Any, max_norm: Any, *args: Any, **more: Any) -> Any:
    tensors = [parameters] if torch.is_tensor(parameters) else list(parameters)
    if not torch.compiler.is_compiling() and float(max_norm) < math.inf:
        _clipped.update({id(g): g for p in tensors if (g := p.grad) is not None})
    return clip(tensors, max_norm, *args, **more)


def forget(tensors: Iterable[torch.Tensor]) -> bool:
    """Accepts the clipping of these parameters' gradients, and returns whether there was any."""
    return bool(_clipped) and sum(_clipped.pop(id(p.grad), None) is not None for p in tensors) > 0


def expect_unclipped(tensors: Iterable[torch.Tensor]) -> None:
    """Raises RuntimeError if clip_grad_norm_ has clipped the gradient of one of `tensors`."""
    if forget(tensors):
        raise RuntimeError(
            "scape: clip_grad_norm_ has clipped this rank's own gradients, where under DDP it "
            "clips the ranks' mean. Remove it, and pass its limit as max_grad_norm; "
            "gradient_norm() then has the norm. Under a framework, use the framework's clipping"
        )
