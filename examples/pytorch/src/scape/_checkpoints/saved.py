# SPDX-License-Identifier: Apache-2.0
"""Reads the ranks' states back from the files that snapshot.py has made."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Any

import torch

from .._comm import plain
from .._state.format import KEY, Parts, find_parts
from .folder import Folder, Key
from .shards import Shard, fill, shard_of, sharded_in
from .state import State


class _Decoder(plain.Decoder):
    """With a `device`, the tensors are copies, and those that were on a GPU are on that device."""

    def __init__(
        self,
        tensor: Callable[[int], torch.Tensor],
        shard: Callable[[int], Any],
        device: torch.device | None = None,
    ) -> None:
        super().__init__(())
        self._tensor, self.decode_shard, self._device = tensor, shard, device

    def decode_tensor(self, i: int, was_on_gpu: bool = False) -> Any:
        if self._device is None:
            return self._tensor(i)
        return self._tensor(i).to(self._device if was_on_gpu else "cpu", copy=True)


class SavedCheckpoint:
    """Opens the verified files of a checkpoint in `folder`, each when it is first needed."""

    def __init__(self, folder: Folder, key: Key) -> None:
        self._open = cache(partial(folder.read, key))
        self._mapped: dict[tuple[int, str], Any] = {}

    def header(self, part: int) -> dict[str, Any]:
        return self._open(part).header

    def parts_of(self, rank: int) -> set[int]:
        """Returns the files that hold a saved rank's state."""
        return {rank, *(part for part, _ in self.header(rank)["tensors"])}

    def tensor(self, rank: int, index: int) -> torch.Tensor:
        part, i = self.header(rank)["tensors"][index]
        return self._open(part).tensors[i]

    def shard(self, rank: int, index: int) -> Shard:
        _, shape, offsets, values = self.header(rank)["shards"][index]
        return Shard(shape, offsets, self.tensor(rank, values))

    def mapped(self, rank: int, name: str) -> Any:
        """Returns a saved rank's entry with tensors that are mapped from the files, and must not be
        changed. A Shard takes each DTensor's place."""
        if (rank, name) not in self._mapped:
            decoder = _Decoder(partial(self.tensor, rank), partial(self.shard, rank))
            self._mapped[rank, name] = decoder.decode(self.header(rank)["state"][name])
        return self._mapped[rank, name]

    def optimizer_parts(self, ranks: Iterable[int], name: str) -> Parts:
        every = (find_parts(self.mapped(rank, name)["state"]) or {} for rank in ranks)
        return {key: entry for parts in every for key, entry in parts.items()}

    def counterpart(self, state: State, rank: int) -> int:
        """Returns the saved rank whose state this one takes, preferably of its model partition."""
        partition, number, _ = state.place()
        ranks = range(self.header(0)["ranks"])
        alike = [r for r in ranks if self.header(r)["place"][0] == partition]
        return alike[number % len(alike)] if alike else rank % len(ranks)

    def values(self, state: State, ranks: Sequence[int]) -> dict[str, Any]:
        """Returns what the entries of `state` load, which is the state of the first of `ranks`. The
        others add their shards, and their parts of scape's optimizers."""
        own, values = ranks[0], dict[str, Any]()
        present = {name: state.value_of(name) for name in state.entries.keys() - state.optimizers}
        by_path = {
            path: t for name, value in present.items() for path, t in sharded_in(value, name)
        }
        targets: dict[str, torch.Tensor] = {}

        def target(index: int) -> torch.Tensor:
            path, shard = self.header(own)["shards"][index][0], self.shard(own, index)
            like = (
                by_path[path] if path in by_path else _placed_alike(path, shard, by_path.values())
            )
            if [*like.shape] != shard.shape:
                raise ValueError(f"'{path}' was saved with shape {tuple(shard.shape)}")
            return targets.setdefault(path, torch.zeros_like(like, dtype=shard.values.dtype))

        for name, tree in self.header(own)["state"].items():
            # A module copies what it loads. Any other object may keep the tensors, and change them.
            keeps = name not in state.modules and name not in state.optimizers
            decoder = _Decoder(partial(self.tensor, own), target, state.device if keeps else None)
            values[name] = decoder.decode(tree) if name in state.entries else None
        for name in values.keys() & state.optimizers.keys():
            state_dict = {"state": {0: {KEY: self.optimizer_parts(ranks, name)}}}
            values[name] = {**state_dict, "param_groups": values[name]["param_groups"]}
        shards = defaultdict(list)
        for rank in ranks:
            for index, (path, *_) in enumerate(self.header(rank)["shards"]):
                shards[path].append(self.shard(rank, index))
        fill(targets, shards)
        return values


def _placed_alike(path: str, saved: Shard, tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Finds a DTensor's layout for an object that makes it lazily, as torch.optim does."""
    for tensor in tensors:
        shape, offsets, values = shard_of(tensor)
        if (shape, offsets, values.shape) == (saved.shape, saved.offsets, saved.values.shape):
            return tensor
    raise ValueError(f"'{path}' was sharded as no tensor of this state is")
