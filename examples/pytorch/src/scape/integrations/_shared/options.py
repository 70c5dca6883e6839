# SPDX-License-Identifier: Apache-2.0
"""Checks that all integrations make of the user's options."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

from ...optimizer import TORCH_FLAGS, SparseAdamW, SparseOptimizer


def as_dict(options: Mapping[str, Any] | None) -> dict[str, Any]:
    if not isinstance(options, (Mapping, type(None))):
        raise TypeError(f"scape: the options are {options!r}, expected a dict")
    return dict(options or {})


def pop_optimizer_class(options: dict[str, Any]) -> type[SparseOptimizer]:
    kind = options.pop("optimizer_class", SparseAdamW)
    if not (isinstance(kind, type) and issubclass(kind, SparseOptimizer)):
        raise TypeError(
            f"scape: optimizer_class is {kind!r}, expected scape.SparseAdamW or scape.SparseAdamS"
        )
    return kind


def keyword_arguments() -> list[str]:
    """Returns SparseOptimizer's keyword-only argument names, except those that AdamW also has."""
    arguments = inspect.signature(SparseOptimizer.__init__).parameters.values()
    return [a.name for a in arguments if a.kind is a.KEYWORD_ONLY and a.name not in TORCH_FLAGS]
