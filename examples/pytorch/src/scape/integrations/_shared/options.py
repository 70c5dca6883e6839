# SPDX-License-Identifier: Apache-2.0
"""Checks that all integrations make of the user's options."""

import inspect
from collections.abc import Mapping
from typing import Any

from ..._frameworks import TORCH_FLAGS, Preset
from ...muon import SparseMuon, muon_defaults
from ...optimizer import SparseAdamW, SparseOptimizer


def as_dict(options: Mapping[str, Any] | None) -> dict[str, Any]:
    if not isinstance(options, (Mapping, type(None))):
        raise TypeError(f"scape: the options are {options!r}, expected a dict")
    return dict(options or {})


def pop_optimizer_class(options: dict[str, Any]) -> type[SparseOptimizer]:
    kind = options.pop("optimizer_class", SparseAdamW)
    if not (isinstance(kind, type) and issubclass(kind, SparseOptimizer)):
        raise TypeError(
            f"scape: optimizer_class is {kind!r}, expected scape.SparseAdamW, SparseMuon or "
            "SparseAdamS"
        )
    return kind


def set_recipe(options: dict[str, Any], delivers: bool, obstacles: Mapping[str, str]) -> None:
    """Gives a sparse run the recommended recipe, unless its options choose a rule for it. That
    default has the delay only if the framework `delivers` the last step. Any recipe leaves off the
    parts in `obstacles`.
    """
    has_rule = options.get("ramp_steps") is not None or options.keys() & {"damping", "delay"}
    if options.get("recipe") is not None:
        options["recipe"] = Preset(options["recipe"], obstacles)
    elif not (has_rule or "recipe" in options):
        unasked = [] if delivers else ["delay", "transport"]
        lacking = {**obstacles, **dict.fromkeys(unasked, "")}
        options["recipe"] = Preset("recommended", lacking, is_default=True)


def set_undamped_warm_up(options: dict[str, Any], steps: int | None) -> None:
    """Call it after set_recipe(). If a sparse run of so many `steps` has `damping=0` but no
    `ramp_steps`, it gets the long warm-up that replaces damping. Raises ValueError if `steps` is
    then None.
    """
    if options.get("damping") != 0 or options.get("ramp_steps") is not None:
        return
    if steps is None:
        raise ValueError(
            "scape: the sparsity warm-up needs the length of the run; pass the option "
            "total_steps or Lightning's max_steps, in optimizer steps, or replace "
            "damping=0 with recipe='recommended'"
        )
    options["recipe"] = (options.get("recipe") or Preset(None, {}))._replace(undamped_steps=steps)


def keyword_arguments(kind: type[SparseOptimizer]) -> list[str]:
    """Returns an optimizer's keyword-only argument names, except those that AdamW also has."""
    arguments = inspect.signature(SparseOptimizer.__init__).parameters.values()
    names = [a.name for a in arguments if a.kind is a.KEYWORD_ONLY and a.name not in TORCH_FLAGS]
    return [*names, *muon_defaults()] if issubclass(kind, SparseMuon) else names
