# SPDX-License-Identifier: Apache-2.0
"""Tracks scape's GradScalers, and whether one has scaled the running backward pass."""

import weakref
from functools import partial

import torch

from .._torch.internals import queue_final_callback
from .._torch.scaler import forget_step

_is_scaled = False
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


def is_scaled() -> bool:
    """Whether the backward pass that is running has a loss scale."""
    return _is_scaled


def forget() -> None:
    """Call it when a backward pass has ended or raised."""
    global _is_scaled
    _is_scaled = False


def attach(scaled: torch.Tensor) -> None:
    """Marks any backward pass through `scaled` as one with a loss scale."""
    if scaled.requires_grad:
        scaled.register_hook(_announce)


def _announce(_: torch.Tensor) -> None:
    global _is_scaled
    _is_scaled = True
    # The nested queueing makes forget() run after FSDP2's final callback, which still delivers
    # gradients.
    queue_final_callback(partial(queue_final_callback, forget))
