# SPDX-License-Identifier: Apache-2.0
"""Gives a function's arguments their released names."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")


def renamed(function: Callable[..., T], **released: str) -> Callable[..., T]:
    """`released` has, by today's name of an argument, the name that the result takes for it."""
    today = inspect.signature(function)
    if unknown := released.keys() - today.parameters.keys():
        raise TypeError(f"{function.__qualname__} has no arguments {sorted(unknown)}")
    parameters = [p.replace(name=released.get(p.name, p.name)) for p in today.parameters.values()]
    signature = today.replace(parameters=parameters)
    names = {old: new for new, old in released.items()}

    @functools.wraps(function)
    def forward(*args: Any, **kwargs: Any) -> T:
        signature.bind(*args, **kwargs)  # so that a TypeError has the released names
        return function(*args, **{names.get(name, name): x for name, x in kwargs.items()})

    forward.__signature__ = signature  # type: ignore[attr-defined]
    return forward
