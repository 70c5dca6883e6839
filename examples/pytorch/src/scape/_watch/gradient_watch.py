# SPDX-License-Identifier: Apache-2.0
"""Notices that a script has discarded gradients, so that decisions based on them can be reset."""

import weakref
from collections.abc import Callable, Iterable
from functools import partial

import torch
from torch.utils.hooks import unserializable_hook

from .._model.parameters import local
from .._model.storage import absence


class GradientWatch:
    """Detects that an optimizer's gradients are cleared or added to between mark() and
    release()."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        # Keyed by id(), which is faster than hashing a tensor.
        self._hooked: dict[int, torch.Tensor] = {}
        self._on_change: Callable[[bool], None] | None = None
        self._had_gradient = False

    def mark(self, on_change: Callable[[bool], None]) -> None:
        """Calls on_change(cleared) once, when another backward pass reaches the gradients or
        check() finds them gone. `cleared` is false if that pass adds to them."""
        for p in self._parameters():
            if id(p) not in self._hooked and p.requires_grad:
                p.register_hook(unserializable_hook(partial(_before_gradient, weakref.ref(self))))
                self._hooked[id(p)] = p
        self._on_change, self._had_gradient = on_change, self._has_gradient()

    def check(self) -> None:
        """Runs mark()'s callback if the gradients are gone. The hooks alone can miss that, because
        a new backward pass may reach none of this rank's parameters."""
        if self._on_change is not None and self._had_gradient and not self._has_gradient():
            self._report(cleared=True)

    def release(self) -> None:
        self._on_change = None

    def _parameters(self) -> Iterable[torch.Tensor]:
        return (p for group in self._optimizer.param_groups for p in group["params"])

    def _has_gradient(self) -> bool:
        return any(p.grad is not None for p in self._parameters())

    def _report(self, cleared: bool) -> None:
        on_change, self._on_change = self._on_change, None
        if on_change is not None:
            on_change(cleared)

    def _before_backward(self) -> None:
        """Tells mark()'s callback, if one is pending, whether the old gradients were cleared. This
        waits for the device unless they were set to None."""
        if self._on_change is not None:
            gradients = (local(p.grad) for p in self._parameters() if p.grad is not None)
            self._report(cleared=all(absence(g) or not g.to_dense().any() for g in gradients))


def _before_gradient(watch: weakref.ref[GradientWatch], _: torch.Tensor) -> None:
    if (alive := watch()) is not None:
        alive._before_backward()
