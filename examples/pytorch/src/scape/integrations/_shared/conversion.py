# SPDX-License-Identifier: Apache-2.0
"""Replaces a script's torch.optim.AdamW and GradScaler with scape's."""

import weakref
from collections.abc import Mapping
from numbers import Integral
from typing import Any, Callable

import torch

from ... import _frameworks
from ..._frameworks import entries_of
from ..._torch import internals
from ...amp import GradScaler
from ...optimizer import SparseOptimizer
from .options import (
    as_dict,
    keyword_arguments,
    pop_optimizer_class,
    set_recipe,
    set_undamped_warm_up,
)

_follow_the_framework: weakref.WeakSet[SparseOptimizer] = weakref.WeakSet()


class Conversion:
    """Converts a script's AdamW to a sparse optimizer, with the user's options.

    The options are SparseAdamW's keyword-only arguments except `model`, and three more:

    `total_steps` is the number of optimizer steps in the run. With `damping=0`, the sparsity
    warm-up defaults to three quarters of it.

    `optimizer_class` is scape.SparseAdamW, SparseAdamS or SparseMuon, which brings more options.

    `consolidate_checkpoints` says whether the framework's file holds the state of all ranks.
    """

    def __init__(self, options: Mapping[str, Any] | None) -> None:
        self._given = as_dict(options)
        self.consolidate: bool | None = self._given.pop("consolidate_checkpoints", None)
        if not isinstance(self.consolidate, (bool, type(None))):
            raise TypeError(
                f"scape: consolidate_checkpoints is {self.consolidate!r}, expected True, False or "
                "None"
            )
        self._options = dict(self._given)
        self._total_steps = self._options.pop("total_steps", None)
        self._class = pop_optimizer_class(self._options)
        if self._total_steps is not None and not (
            isinstance(self._total_steps, Integral) and int(self._total_steps) > 0
        ):
            raise ValueError(
                f"scape: total_steps is {self._total_steps!r}, expected a positive integer"
            )
        known = [name for name in keyword_arguments(self._class) if name != "model"]
        for name in self._options:
            if name not in known:
                raise TypeError(
                    f"scape: {name!r} is not one of the options {', '.join(known)}, total_steps, "
                    "optimizer_class and consolidate_checkpoints; lr, betas, eps and weight_decay "
                    "come from your AdamW"
                )
        try:
            self.rank_local = entries_of(self._options.pop("rank_local", None))
        except TypeError as error:
            raise TypeError(f"scape: {error}") from None

    @property
    def total_steps(self) -> int | None:
        return None if self._total_steps is None else int(self._total_steps)

    def option(self, name: str, default: Any) -> Any:
        return self._options.get(name, default)

    def __call__(
        self,
        optimizer: torch.optim.Optimizer,
        total_steps: Callable[[], int | None],
        *,
        delivers: bool = False,
        **defaults: Any,
    ) -> SparseOptimizer:
        """Collective. Returns the optimizer to use. Calls `total_steps` only if the sparsity
        warm-up may depend on it. `delivers` says whether the framework applies the last delayed
        step. The user's options override the framework's `defaults`."""
        if isinstance(optimizer, SparseOptimizer):
            if self._given:
                raise ValueError(
                    f"scape: the options {self._given} cannot be applied to an existing "
                    f"{type(optimizer).__name__}; pass them to its constructor"
                )
            return optimizer
        if not isinstance(optimizer, torch.optim.AdamW):
            raise TypeError(
                f"scape: the optimizer is {type(optimizer).__name__}, expected torch.optim.AdamW, "
                "scape.SparseAdamW, SparseMuon or SparseAdamS; without DDP nothing would average "
                "its gradients"
            )
        options = {"rank_local": self.rank_local, **defaults, **self._options}
        dense = options.get("density") == 1 and all(
            group.get("density") in (None, 1) for group in optimizer.param_groups
        )
        # A recipe needs the length too, to resume a run whose state has no settings.
        derived = options.get("ramp_steps") is None and not (dense or options.get("damping"))
        steps = self.total_steps or (total_steps() if derived else None)
        if not dense:
            set_recipe(options, delivers, {})
            set_undamped_warm_up(options, steps)
        sparse: SparseOptimizer = self._class.from_optimizer(optimizer, **options)
        if steps is not None:
            _frameworks.set_run_length(sparse, steps)
        internals.track_steps(sparse)
        own = _frameworks.rank_local_tensors(sparse)
        _frameworks.replica_of(sparse).audit.check_rank_local_shapes(own)
        if derived and steps is not None and self._total_steps is None:
            _follow_the_framework.add(sparse)
        return sparse


def follow_run_length(optimizer: SparseOptimizer, total_steps: Callable[[], int | None]) -> None:
    """Collective. Adapts the sparsity warm-up to the length of the run that is starting, if that is
    known. This affects only optimizers whose warm-up was derived from the framework's run length,
    not set by the user or a recipe.
    """
    if optimizer in _follow_the_framework and (steps := total_steps()) is not None:
        _frameworks.set_run_length(optimizer, steps)


def repoint(scheduler: Any, optimizer: torch.optim.Optimizer) -> None:
    """Attaches a scheduler to `optimizer` if it was made for the AdamW that `optimizer`
    replaced.
    """
    groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", None)
    if groups is optimizer.param_groups and isinstance(scheduler.optimizer, torch.optim.AdamW):
        scheduler.optimizer = optimizer


def share_loss_scale(scaler: torch.amp.GradScaler | None, optimizer: SparseOptimizer) -> None:
    """Makes the framework's scaler keep the same loss scale on all ranks. After an overflow on any
    rank, the scaler does not call `step`, which is how frameworks recognise a skipped step.
    """
    if scaler is None:
        return
    if type(scaler) in (torch.amp.GradScaler, torch.cuda.amp.GradScaler):
        scaler.__class__ = GradScaler
    if not isinstance(scaler, GradScaler):
        raise TypeError(
            f"scape: the scaler is {type(scaler).__name__}, which would have another scale on each "
            "rank; derive it from scape.GradScaler"
        )
    internals.set_step_unscales(optimizer, unscales=False)
