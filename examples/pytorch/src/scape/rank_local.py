# SPDX-License-Identifier: Apache-2.0
"""Finds the parameters and buffers of which every rank has its own, such as experts."""

from __future__ import annotations

import glob
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from typing import Any, Union

import torch
import torch.distributed as dist

from .parameters import plain_name

DDP_LIST = "_ddp_params_and_buffers_to_ignore"
Entry = Union[str, torch.Tensor, torch.nn.Module]


def entries_of(rank_local: Entry | Iterable[Entry] | None) -> list[Entry]:
    """The argument `rank_local` as a list. Raises TypeError."""
    if rank_local is None:
        return []
    kinds = (str, torch.Tensor, torch.nn.Module)
    single = isinstance(rank_local, kinds) or not isinstance(rank_local, Iterable)
    entries: list[Any] = [rank_local] if single else list(rank_local)
    for entry in entries:
        if not isinstance(entry, kinds):
            raise TypeError(f"rank_local has {entry!r}, expected names, tensors or modules")
    return entries


def full_name(prefix: str, name: str) -> str:
    """The name in the model of what the submodule `prefix` calls `name`."""
    return plain_name(f"{prefix}.{name}".lstrip("."))


def named_tensors(model: torch.nn.Module | None) -> Iterator[tuple[str, torch.Tensor]]:
    """Parameters and buffers. One that is tied comes under each of its names."""
    if model is not None:
        for named in (model.named_parameters, model.named_buffers):
            yield from ((plain_name(name), t) for name, t in named(remove_duplicate=False))


def patterns_of(entry: Entry, model: torch.nn.Module | None) -> list[str]:
    """What matches the entry's tensors by name; nothing if `model` has none of them."""
    if isinstance(entry, str):
        entry = plain_name(entry)
        return [entry] if any(_matches(name, entry) for name in _registered(model)) else []
    if isinstance(entry, torch.Tensor):
        return [glob.escape(name) for name, tensor in named_tensors(model) if tensor is entry]
    modules = () if model is None else model.named_modules(remove_duplicate=False)
    return [glob.escape(full_name(n, "")) + "*" for n, m in modules if m is entry]


def _registered(model: torch.nn.Module | None) -> Iterator[str]:
    """The names of parameters and buffers, also of those that are None so far."""
    for prefix, module in () if model is None else model.named_modules(remove_duplicate=False):
        for name in (*module._parameters, *module._buffers):
            yield full_name(prefix, name)


def _matches(name: str, pattern: str) -> bool:
    return fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")


def _ignored_by_ddp(model: torch.nn.Module | None) -> dict[str, str]:
    """The entries of DDP's lists, by their names in `model`. Also of the lists of submodules, since
    frameworks and PEFT wrap the user's model."""
    return {
        full_name(prefix, name.lstrip(".")): name
        for prefix, module in (() if model is None else model.named_modules())
        for name in getattr(module, DDP_LIST, ())
    }


class RankLocal:
    """Keeps names and not tensors, because moving a model or assigning a buffer replaces those.

    Attributes:
        all_buffers: whether every buffer is rank-local.
    """

    def __init__(
        self, model: torch.nn.Module | None, entries: Sequence[Entry], all_buffers: bool
    ) -> None:
        """Raises ValueError for an entry that `model` lacks."""
        self.model, self.all_buffers = model, all_buffers
        self._patterns: list[str] = []
        self._given: set[torch.Tensor] = set()
        self._replicated: set[torch.Tensor] = set()  # although DDP ignores them
        for entry in entries:
            self._add(entry)

    def _add(self, entry: Entry) -> None:
        if patterns := patterns_of(entry, self.model):
            self._patterns += patterns
        elif self.model is not None:
            what = f"'{entry}'" if isinstance(entry, str) else f"a {type(entry).__name__}"
            advice = "give names as model.named_parameters() and named_buffers() have them"
            if isinstance(entry, str) and patterns_of(f"*.{entry}", self.model):
                advice = f"names begin at the model's root, so write '*.{entry}'"
            raise ValueError(
                f"rank_local has {what}, which is no parameter, buffer or submodule of the model; "
                + advice
            )
        elif isinstance(entry, str):
            raise ValueError(f"rank_local has the name '{entry}', which needs model=")
        else:
            self._given.update([entry] if isinstance(entry, torch.Tensor) else entry.parameters())

    def note_replicas(self, trained: list[torch.Tensor], group: dist.ProcessGroup | None) -> None:
        """DDP's list also marks experts that have replicas on some ranks. An optimizer for nothing
        else, with a group of only some ranks, is there to sync them."""
        some_ranks = dist.get_world_size(group) < dist.get_world_size()
        if some_ranks and self._marked(trained).issuperset(trained):
            self._replicated = set(trained)

    def tensors(self, listed: Iterable[torch.Tensor] = ()) -> set[torch.Tensor]:
        """The rank-local ones of the model, and of an optimizer's `listed` parameters."""
        found = self._marked(listed) - self._replicated
        for name, tensor in named_tensors(self.model) if self._patterns else ():
            if any(_matches(name, pattern) for pattern in self._patterns):
                found.add(tensor)
        if self.all_buffers and self.model is not None:
            found.update(self.model.buffers())
        return found | self._given

    def unknown_marks(self) -> list[str]:
        """The entries of DDP's lists that name no parameter or buffer."""
        marks = _ignored_by_ddp(self.model)
        known = {marks[name].lstrip(".") for name in _registered(self.model) if name in marks}
        return sorted({entry.lstrip(".") for entry in marks.values()} - known)

    def _marked(self, listed: Iterable[torch.Tensor]) -> set[torch.Tensor]:
        marked = {p for p in listed if getattr(p, "_ddp_ignored", False)}
        if names := _ignored_by_ddp(self.model):
            marked.update(tensor for name, tensor in named_tensors(self.model) if name in names)
        return marked
