# SPDX-License-Identifier: Apache-2.0
"""Tracks scape's GradScalers, and the loss scale of the running backward pass."""

from __future__ import annotations

import weakref
from functools import partial

import torch

from .._torch.internals import queue_final_callback
from .._torch.scaler import forget_step

_current: list[torch.Tensor] = []
# All enabled instances of scape.GradScaler.
scalers: weakref.WeakSet[torch.amp.GradScaler] = weakref.WeakSet()


def drop_arguments(optimizer: torch.optim.Optimizer) -> None:
    """Removes the attributes that GradScaler sets on the optimizer for a step. Call it when the
    step raises, or GradScaler would multiply its next scale by the stale one."""
    for name in "grad_scale", "found_inf":
        vars(optimizer).pop(name, None)


def restart_step(optimizer: torch.optim.Optimizer) -> None:
    """Call it when the gradients are dropped, so that scape's scalers unscale the next ones."""
    for scaler in scalers:
        forget_step(scaler, optimizer)


def current() -> torch.Tensor | None:
    """The loss scale of the backward pass that is running, if it has one."""
    return _current[0] if _current else None


def forget() -> None:
    """Clears the current loss scale. Call it when a backward pass has ended or raised."""
    _current.clear()


def attach(scaled: torch.Tensor, scale: torch.Tensor) -> None:
    """Makes `scale` the current one in any backward pass through `scaled`."""
    if scaled.requires_grad:
        scaled.register_hook(partial(_announce, scale))


def _announce(scale: torch.Tensor, _: torch.Tensor) -> None:
    _current[:] = [scale]
    # The nested queueing makes forget() run after FSDP2's final callback, which still delivers
    # gradients.
    queue_final_callback(partial(queue_final_callback, forget))
