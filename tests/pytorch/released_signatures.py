# SPDX-License-Identifier: Apache-2.0
"""Binds the calls that released_signatures.txt lists to today's functions and classes."""

from __future__ import annotations

import importlib
import inspect
import re
from collections.abc import Collection, Iterator
from operator import attrgetter
from pathlib import Path
from typing import Any

HERE = Path(__file__)


def released() -> Iterator[tuple[str, str, str, list[str] | None]]:
    """Release, module, name and arguments. A property has None."""
    release = module = ""
    for word in re.sub(r"#.*", "", HERE.with_suffix(".txt").read_text()).split():
        name, is_call, arguments = word.partition("(")
        if name.startswith("["):
            release = name.strip("[]")
        elif name.startswith("scape."):
            module = name
        else:
            yield release, module, name, re.findall(r"[^,)]+", arguments) if is_call else None


def exceptions() -> set[tuple[str, str]]:
    """The manual's, by release and full name."""
    sections = (HERE.parents[2] / "docs/upgrading.md").read_text(encoding="utf-8").split("## From ")
    return {
        (section.split()[0], name)
        for section in sections[1:]
        for row in re.findall(r"^\| PyTorch: these calls [^|]*", section, re.M)
        for name in re.findall(r"`(scape\.[\w.]+)`", row)
    }


def signature_of(module: str, name: str) -> inspect.Signature:
    """Without `self`."""
    owner: Any = importlib.import_module(module)
    kind, _, name = name.rpartition(".")
    owner = attrgetter(kind)(owner) if kind else owner
    function = getattr(owner, name)
    if inspect.isclass(function) and inspect.isfunction(function.__init__):
        owner, name, function = function, "__init__", function.__init__
    signature = inspect.signature(function)
    if inspect.isclass(owner) and inspect.isfunction(inspect.getattr_static(owner, name)):
        return signature.replace(parameters=[*signature.parameters.values()][1:])
    return signature


def bind(signature: inspect.Signature, arguments: list[str]) -> None:
    """Raises TypeError unless the shortest and the longest call bind, and each argument arrives at
    the same parameter by position as by name."""
    star = next((i for i, each in enumerate(arguments) if each[0] == "*"), len(arguments))
    for left_out in ("*", "=*"):
        given = {
            each.rstrip("="): i
            for i, each in enumerate(arguments)
            if each[0] not in left_out and each[-1] not in left_out
        }
        positions = [i for i in given.values() if i < star]
        keywords = {name: i for name, i in given.items() if i > star}
        by_name, by_position = signature.bind(**given), signature.bind(*positions, **keywords)
        for name, i in given.items():
            if by_name.arguments.get(name) != by_position.arguments.get(name):
                raise TypeError(f"'{name}' is no longer argument {i}")
    kinds = {p.kind for p in signature.parameters.values()}
    for each in arguments:
        kind = inspect.Parameter.VAR_KEYWORD if "**" in each else inspect.Parameter.VAR_POSITIONAL
        if re.match(r"\*+\w", each) and kind not in kinds:
            raise TypeError(f"{each} is gone")


def check(modules: Collection[str]) -> None:
    """The calls of these modules that do not bind are those that the manual lists."""
    broken, listed = {}, exceptions()
    for release, module, name, arguments in released():
        key = release, f"{module}.{name}"
        if module not in modules:
            listed.discard(key)
            continue
        try:
            if arguments is None:
                attrgetter(name)(importlib.import_module(module))
            else:
                bind(signature_of(module, name), arguments)
        except (AttributeError, TypeError) as error:
            broken[key] = str(error)
    unlisted = {key: why for key, why in broken.items() if key not in listed}
    assert not unlisted, f"forward them in _compat, or list them in docs/upgrading.md: {unlisted}"
    stale = listed - broken.keys()
    assert not stale, f"docs/upgrading.md lists calls that bind, or were not released: {stale}"
