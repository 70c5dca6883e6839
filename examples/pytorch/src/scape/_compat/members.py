# SPDX-License-Identifier: Apache-2.0
"""Adds the methods and keywords of 0.4b and 0.5.0 to classes that still exist.

Subclasses would not do, because the optimizer makes the instances. This module is imported only
when a script asks a deprecated module for one of these classes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from .._engine.weight_watch import WeightWatch
from .._model.matrices import Layer, matrices_of
from .._model.options import Options
from .._model.parameters import Parameter
from .._step.agreement import StepAgreement
from .._step.private_parts import PrivateParts
from .._step.replica import OwnGroups, Replica
from ..optimizer import SparseOptimizer

__all__ = ["Parameter", "Replica", "StepAgreement"]

_COMMON_ARGUMENTS = "parameters", "local", "replicas", "parts", "audit"
_OLD_ARGUMENTS = (
    *(*_COMMON_ARGUMENTS, "ranks_per_node", "overlap_masks", "engine_buckets", "private"),
    *("divisor", "overlap_backward", "tail_groups"),
)
_current_init = Replica.__init__


def _init_replica(self: Replica, *args: Any, **kwargs: Any) -> None:
    """Takes today's arguments, or those of 0.4b."""
    old = dict(zip(_OLD_ARGUMENTS, args), **kwargs)
    if old.keys() != {*_OLD_ARGUMENTS}:
        _current_init(self, *args, **kwargs)
        return
    # start() brings the engines' options.
    defaults = {**(SparseOptimizer.__init__.__kwdefaults__ or {}), "betas": (0, 0), "eps": 0}
    options = replace(
        Options.of(defaults, rule="", gradient_name="grad"),
        overlap_masks=old["overlap_masks"],
        buckets=old["engine_buckets"],
        overlap_backward=old["overlap_backward"],
        gradient_divide_factor=old["divisor"] * old["replicas"].size,
        delay=int(old["tail_groups"] is not None),
    )
    kept = {name: old[name] for name in (*_COMMON_ARGUMENTS, "ranks_per_node")}
    groups = OwnGroups(old["private"], old["tail_groups"])
    _current_init(self, options=options, groups=groups, **kept)


def _note_regrouped(self: Replica, copies: PrivateParts) -> None:
    self.groups, self.step_parts = self.groups._replace(parts=copies), copies.parts
    self.own_groups += copies.all


def _watches(self: Replica) -> list[WeightWatch]:
    return [] if self.edits.replacements is None else [self.edits.replacements]


def _with_keywords(function: Callable[..., None], **current: str) -> Callable[..., None]:
    """`current` maps each released keyword to today's. The result takes both."""

    def forward(self: object, *args: Any, **kwargs: Any) -> None:
        function(self, *args, **{current.get(name, name): x for name, x in kwargs.items()})

    return forward


def _extend(kind: type, **members: object) -> None:
    for name, member in members.items():
        setattr(kind, name, member)


_extend(Parameter, columns=lambda self: matrices_of(self.packed(), Layer.UNKNOWN).columns)
_extend(
    StepAgreement,
    __init__=_with_keywords(StepAgreement.__init__, wish="change_request"),
    wish=property(lambda self: self.change_request),
)
_extend(
    Replica,
    __init__=_init_replica,
    note_agreement=_with_keywords(Replica.note_agreement, control="agreement"),
    note_regrouped=_note_regrouped,
    warn_of_replaced_weights=lambda self: self.edits.warn(),
    watches=property(_watches),
    wish=Replica.change_request,
)
