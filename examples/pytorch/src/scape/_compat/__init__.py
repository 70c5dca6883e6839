# SPDX-License-Identifier: Apache-2.0
"""Keeps the module paths of earlier releases importing. aliases.py lists them.

An alias holds nothing itself: reading or setting an attribute goes to the module that has it today.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from .aliases import ALIASES


class _Alias(ModuleType):
    def __getattr__(self, name: str) -> Any:
        if name == "__all__":
            return [each for each in dir(self) if not each.startswith("_")]
        if name.startswith("__") or not hasattr(*(place := _place(self, name))):
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(*place)

    def __setattr__(self, name: str, value: object) -> None:
        if name.startswith("__"):
            super().__setattr__(name, value)
        else:
            setattr(*_place(self, name), value)

    def __delattr__(self, name: str) -> None:
        delattr(*_place(self, name))

    def __dir__(self) -> list[str]:
        return sorted({*dir(_successor(self)), *ALIASES[self.__name__][1]})


def _successor(alias: ModuleType) -> ModuleType:
    return import_module(f"scape.{ALIASES[alias.__name__][0]}")


def _place(alias: ModuleType, name: str) -> tuple[ModuleType, str]:
    """Today's module and name."""
    module, _, name = ALIASES[alias.__name__][1].get(name, name).rpartition(":")
    return import_module(f"scape.{module}") if module else _successor(alias), name


def _warn_of_alias(name: str) -> None:
    """Python shows the warning only if it names the script, behind any frames of the import."""
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__package__") in (__package__, "importlib"):
        frame = frame.f_back
    warnings.warn_explicit(
        f"scape: the module {name} is deprecated; docs/upgrading.md has what to use instead",
        DeprecationWarning,
        frame.f_code.co_filename,
        frame.f_lineno,
        frame.f_globals.get("__name__", ""),
    )


class _Finder(MetaPathFinder, Loader):
    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in ALIASES else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _Alias(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        _successor(module)  # a missing framework is an ImportError of the import statement
        _warn_of_alias(module.__name__)


sys.meta_path.append(_Finder())


def aliases_of(package: str) -> Callable[[str], ModuleType]:
    """A package's `__getattr__`. Its modules used to be attributes without an import of each."""

    def find(name: str) -> ModuleType:
        if f"{package}.{name}" not in ALIASES:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return import_module(f"{package}.{name}")

    return find
