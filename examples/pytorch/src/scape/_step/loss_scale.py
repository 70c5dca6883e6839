# SPDX-License-Identifier: Apache-2.0
"""What an optimizer knows of loss scalers: which there are, and by how much a backward pass is
scaled."""

from __future__ import annotations

import weakref
from functools import partial

import torch

from .._torch.internals import queue_final_callback
from .._torch.scaler import forget_step

_current: list[torch.Tensor] = []
scalers: weakref.WeakSet[torch.amp.GradScaler] = weakref.WeakSet()  # scape's that are enabled


def drop_arguments(optimizer: torch.optim.Optimizer) -> None:
    """Call it when a step raises. GradScaler would multiply its next scale by the one left here."""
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
    """Call it when a backward pass has ended, also by an exception."""
    _current.clear()


def attach(scaled: torch.Tensor, scale: torch.Tensor) -> None:
    """Makes `scale` the current one in any backward pass through `scaled`."""
    if scaled.requires_grad:
        scaled.register_hook(partial(_announce, scale))


def _announce(scale: torch.Tensor, _: torch.Tensor) -> None:
    _current[:] = [scale]
    # Queued twice, it runs after FSDP2's callback, which delivers gradients.
    queue_final_callback(partial(queue_final_callback, forget))
