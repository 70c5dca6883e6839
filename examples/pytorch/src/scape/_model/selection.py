# SPDX-License-Identifier: Apache-2.0
"""Resolves an argument that lists tensors as objects, by their modules, or by name."""

import glob
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from typing import Any, TypeAlias

import torch

from .._torch.internals import buffer_table, parameter_table, plain_name

Entry: TypeAlias = str | torch.Tensor | torch.nn.Module


def entries_of(value: Entry | Iterable[Entry] | None, option: str = "rank_local") -> list[Entry]:
    """Converts one or several names, tensors or modules to a list. Raises TypeError otherwise."""
    if value is None:
        return []
    kinds = (str, torch.Tensor, torch.nn.Module)
    single = isinstance(value, kinds) or not isinstance(value, Iterable)
    entries: list[Any] = [value] if single else list(value)
    for entry in entries:
        if not isinstance(entry, kinds):
            raise TypeError(f"{option} has {entry!r}, expected names, tensors or modules")
    return entries


def full_name(prefix: str, name: str) -> str:
    """Returns the fully qualified name of the attribute `name` of the submodule `prefix`."""
    return plain_name(f"{prefix}.{name}".lstrip("."))


def named_tensors(model: torch.nn.Module | None) -> Iterator[tuple[str, torch.Tensor]]:
    """Yields the named parameters and buffers. A tied tensor appears under each of its names."""
    if model is not None:
        for named in (model.named_parameters, model.named_buffers):
            yield from ((plain_name(name), t) for name, t in named(remove_duplicate=False))


def patterns_of(entry: Entry, model: torch.nn.Module | None) -> list[str]:
    """Returns glob patterns for the names of the entry's tensors, or [] if `model` lacks them."""
    if isinstance(entry, str):
        entry = plain_name(entry)
        return [entry] if any(_matches(name, entry) for name in registered_names(model)) else []
    if isinstance(entry, torch.Tensor):
        return [glob.escape(name) for name, tensor in named_tensors(model) if tensor is entry]
    modules = () if model is None else model.named_modules(remove_duplicate=False)
    return [glob.escape(full_name(n, "")) + "*" for n, m in modules if m is entry]


def registered_names(model: torch.nn.Module | None) -> Iterator[str]:
    """The names of parameters and buffers, also of those that are None so far."""
    for prefix, module in () if model is None else model.named_modules(remove_duplicate=False):
        for name in (*parameter_table(module), *buffer_table(module)):
            yield full_name(prefix, name)


def _matches(name: str, pattern: str) -> bool:
    return fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")


class Selection:
    """The tensors that an argument selects. They are stored by name where possible, because moving
    a model or assigning a buffer replaces the tensor objects."""

    def __init__(
        self, model: torch.nn.Module | None, entries: Sequence[Entry], option: str
    ) -> None:
        """Raises ValueError, with the name of the `option`, for an entry that `model` lacks."""
        self._model = model
        self._patterns: list[str] = []
        self._given: set[torch.Tensor] = set()
        for entry in entries:
            self._add(entry, option)

    def _add(self, entry: Entry, option: str) -> None:
        if patterns := patterns_of(entry, self._model):
            self._patterns += patterns
        elif self._model is not None:
            what = f"'{entry}'" if isinstance(entry, str) else f"a {type(entry).__name__}"
            advice = "give names as model.named_parameters() and named_buffers() have them"
            if isinstance(entry, str) and patterns_of(f"*.{entry}", self._model):
                advice = f"names begin at the model's root, so write '*.{entry}'"
            raise ValueError(
                f"{option} has {what}, which is no parameter, buffer or submodule of the model; "
                + advice
            )
        elif isinstance(entry, str):
            raise ValueError(f"{option} has the name '{entry}', which needs model=")
        else:
            self._given.update([entry] if isinstance(entry, torch.Tensor) else entry.parameters())

    def tensors(self) -> set[torch.Tensor]:
        named = named_tensors(self._model) if self._patterns else ()
        found = {t for name, t in named if any(_matches(name, p) for p in self._patterns)}
        return found | self._given
