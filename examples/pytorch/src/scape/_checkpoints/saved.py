# SPDX-License-Identifier: Apache-2.0
"""Reads the ranks' states back from the files that snapshot.py has made."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import torch

from .._comm.notices import announce
from .._state.format import FAILED, Parts, rank_of
from .._state.record import Record, verified
from .._torch.internals import pytree
from . import migrations, serialization
from .folder import Part
from .shards import Shard, assembled, placed_alike
from .state import State, parts_in

_CPU = torch.device("cpu")


@dataclass
class Nested:
    """Stands in a container for an object that is an entry of its own."""

    name: str


def _mark_as_incomplete(value: Any, parts: Parts) -> None:
    """Makes an optimizer restart the moments of the lost ranks. Without their shards of a mean
    residual no record can be loaded, so it then takes only its groups, and restarts all."""
    rank = next(rank_of(key) for key in parts if key != "ranks")
    parts[f"{rank}{FAILED}"] = torch.zeros(1, dtype=torch.uint8, device=_CPU)
    if Record(parts[rank]).core.has_mean():
        announce("with save_mean_residual, a lost site restarts all moments and the warm-up")
        for each in pytree.tree_leaves(
            value, lambda x: isinstance(x, dict) and "param_groups" in x
        ):
            if isinstance(each, dict):
                each["state"] = {}


class SavedCheckpoint:
    """Opens the verified files of a checkpoint by `read`, each when it is first needed.

    Attributes:
        present: the saved ranks whose files exist, if some are lost.
        delivered: for each saved rank, the weights that replace the saved ones, by their paths.
    """

    def __init__(self, read: Callable[[int], Part], present: list[int] | None) -> None:
        self._open, self.present = cache(read), present
        self.delivered: dict[int, dict[str, torch.Tensor]] = defaultdict(dict)
        self._mapped: dict[tuple[int, str | None], Any] = {}
        self._copies: dict[int, torch.Tensor] = {}

    def header(self, part: int) -> dict[str, Any]:
        return self._open(part).header

    @property
    def ranks(self) -> list[int]:
        return self.present or [*range(self.header(0)["ranks"])]

    def shards(self, rank: int) -> list[tuple[str, Shard]]:
        """Returns a saved rank's parts of DTensors, with their paths."""
        described, delivered = self.header(rank)["shards"], self.delivered[rank]
        return [
            (path, Shard(shape, offsets, delivered.get(path, values)))
            for (path, shape, offsets, _), values in zip(described, self.mapped(rank, None))
        ]

    def mapped(self, rank: int, name: str | None) -> Any:
        """Returns a saved rank's entry, or with None the values of its shards. The tensors may be
        mapped from the files, and must not be changed. A Shard takes each DTensor's place."""
        if (rank, name) not in self._mapped:
            shards = cache(partial(self.shards, rank))
            self._mapped[rank, name] = self._decode(rank, name, lambda j: shards()[j][1], None)
        return self._mapped[rank, name]

    def optimizer_parts(self, ranks: Iterable[int], name: str) -> Parts:
        return {k: v for rank in ranks for k, v in parts_in(self.mapped(rank, name)).items()}

    def counterparts(self, place: Sequence[Any], rank: int, size: int) -> tuple[list[int], bool]:
        """Returns the saved ranks of this rank's model partition, beginning with the one whose
        state it takes, and whether that state is its alone."""
        alike = [r for r in self.ranks if self.header(r)["place"][0] == place[0]]
        number, alike = (place[1], alike) if alike else (rank, self.ranks)
        is_own = number < len(alike)
        if size == self.header(alike[0])["ranks"] and (self.present or rank in alike):
            number = alike.index(rank) if (is_own := rank in alike) else number
        number %= len(alike)
        return alike[number:] + alike[:number], is_own

    def values(
        self, state: State, live: Mapping[str, torch.Tensor], ranks: Sequence[int]
    ) -> dict[str, Any]:
        """Returns what the entries of `state` load, which is the state of the first of `ranks`. The
        others add their shards, and their parts of scape's optimizers. DTensors are placed as the
        `live` tensors with their paths are."""
        own, values, shards = ranks[0], {}, defaultdict(list)
        for rank in ranks:
            for path, shard in self.shards(rank):
                shards[path].append(shard)

        def target(j: int) -> torch.Tensor:
            path = self.header(own)["shards"][j][0]
            like = (
                live[path] if path in live else placed_alike(path, shards[path][0], live.values())
            )
            return assembled(path, like, shards[path])

        for name in self.header(own)["state"].keys() & state.entries.keys():
            value = values[name] = self._decode(own, name, target, state.device)
            for key in value if name in self.header(own)["modules"] else ():
                if (path := f"{name}.{key}") in self.delivered[own] and path not in shards:
                    value[key] = self.delivered[own][path]
            if name in state.optimizers:
                parts = parts_in(value)
                parts.update(self.optimizer_parts(ranks[1:], name))
                for record in parts.values():
                    verified(record)
                if self.present:
                    _mark_as_incomplete(value, parts)
        return values

    def _decode(
        self, rank: int, name: str | None, shard: Callable[[int], Any], device: torch.device | None
    ) -> Any:
        """With a `device`, the script may keep the tensors. Those of a GPU go to that device."""
        header, entries = self._open(rank)

        def stored(i: int) -> torch.Tensor:
            part, index, *_ = header["tensors"][i]
            return self._open(part).tensors[index]

        def tensor(i: int, dtype: torch.dtype, offset: int, *view: Any) -> torch.Tensor:
            shape, strides, requires_grad, is_lent = view
            data, (*_, begin, was_on_gpu) = stored(i), header["tensors"][i]
            if device is not None and not is_lent:
                if i not in self._copies:
                    self._copies[i] = data.to(device if was_on_gpu else _CPU, copy=True)
                data = self._copies[i]
            typed = data[: len(data) // dtype.itemsize * dtype.itemsize].view(dtype)
            at = typed.storage_offset() + offset - begin // dtype.itemsize
            return typed.as_strided(shape, strides, at).detach().requires_grad_(requires_grad)

        if header["format"] == 1:
            return migrations.entry_of_format_1(header, name, stored, shard, device)
        data = entries[len(header["state"]) if name is None else header["state"][name]]
        return serialization.loads(data, device or _CPU, tensor=tensor, shard=shard, entry=Nested)
