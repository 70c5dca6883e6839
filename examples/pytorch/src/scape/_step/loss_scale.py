# SPDX-License-Identifier: Apache-2.0
"""Tells an optimizer that works during the backward pass by how much that pass is scaled."""

from __future__ import annotations

from functools import partial

import torch

from .._torch.internals import queue_final_callback

_current: list[torch.Tensor] = []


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
