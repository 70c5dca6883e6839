# SPDX-License-Identifier: Apache-2.0
"""Turns the ranks' states into the files of a checkpoint.

File r has the state of rank r. A tensor that several ranks have alike, such as a weight, goes into
one of the further files instead. Each site writes those from its own ranks' memory, so they need
not cross the link.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch

from .._comm import plain
from .._comm.communicator import digest
from .._comm.hashes import hashes_of
from .._comm.lifeline import job_ranks
from .._comm.pages import host_copies
from .._model.matrices import Layer
from .._model.parameters import local
from .._model.storage import expect_present
from .._model.tensor_table import elements
from .folder import CheckpointError, Part
from .shards import shard_of, sharded_in
from .state import State

LEAST_SHARED_BYTES = 1 << 14  # Each rank saves its own copy of a smaller tensor.

Sizes = Mapping[str, int]  # This has the bytes of tensors, by the id of their content.


class Shared(NamedTuple):
    """A file of tensors that all `holders` have. Those of a site write such files in turn."""

    holders: tuple[int, ...]
    turn: int
    contents: list[str]


def shared_files(every: Sequence[Sizes], sites: Sequence[int]) -> list[Shared]:
    """Divides the tensors that several ranks have into files, so that the ranks of a site write
    equally much. `every` has each rank's Snapshot.sizes, and `sites` its site."""
    holders_of, alike = defaultdict(list), defaultdict(list)
    for rank, sizes in enumerate(every):
        for content in sizes:
            holders_of[content].append(rank)
    for content, ranks in holders_of.items():
        if len(ranks) > 1:
            alike[tuple(ranks)].append((every[ranks[0]][content], content))
    files = []
    for holders, tensors in alike.items():
        count = min(max(Counter(sites[rank] for rank in holders).values()), len(tensors))
        by_size = [content for _, content in sorted(tensors, reverse=True)]
        files += [Shared(holders, turn, by_size[turn::count]) for turn in range(count)]
    return files


def _memory_of(tensor: torch.Tensor) -> tuple[object, ...]:
    return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def nonfinite_in(state: State) -> tuple[list[str], int]:
    """Returns the names of the trained parameters with NaNs, and the count of infinite weights."""
    trained = [p for name in state.optimizers for p in state.trained(name)]
    weights = [local(p.tensor).detach() for p in trained]
    sums = [each.sum(dtype=torch.float32) for each in weights]
    are_finite = torch.stack(sums).isfinite().tolist() if sums else []
    suspects = [(p, w) for p, w, is_finite in zip(trained, weights, are_finite) if not is_finite]
    names = [p.name for p, weight in suspects if weight.isnan().any()]
    return names, sum(int(weight.isinf().sum()) for _, weight in suspects)


class Snapshot(plain.Encoder):
    """Describes this rank's state. It refers to the live tensors until parts() has copied them.

    Attributes:
        sizes: the tensors that other ranks may have too.
        weights: for each optimizer, its replicas and an id of the weights that they must share.
    """

    def __init__(self, state: State, values: Mapping[str, Any]) -> None:
        super().__init__()
        self._known: dict[tuple[object, ...], tuple[torch.Tensor, str]] = {}
        self._indices: dict[object, int] = {}
        self._shards: list[list[Any]] = []
        self._paths = {id(t): path for n, v in values.items() for path, t in sharded_in(v, n)}
        self._records: set[int] = set()  # The optimizers have made these tensors for this save.
        trees = {}
        for name, value in values.items():
            self._is_optimizer = name in state.optimizers
            try:
                trees[name] = self.encode(value)
            except TypeError as error:
                raise CheckpointError(f"state[{name!r}] cannot be saved: {error}") from error
        self._header = {"place": state.place(), "state": trees, "shards": self._shards}
        self._header["modules"] = [*state.modules]
        self._header["optimizers"] = {n: self._describe(state, n, values) for n in state.optimizers}
        found = ((key, self.tensors[i]) for key, i in self._indices.items() if isinstance(key, str))
        self.sizes = {key: t.nbytes for key, t in found if t.nbytes >= LEAST_SHARED_BYTES}
        self.weights = {
            name: (
                job_ranks(optimizer._replica.replicas.group),
                digest([self._content_of(local(p.tensor)) for p in state.trained(name)]),
            )
            for name, optimizer in state.optimizers.items()
        }

    def encode(self, value: Any) -> Any:
        if not isinstance(value, torch.Tensor):
            return super().encode(value)
        if id(value) in self._paths:
            shape, offsets, values = shard_of(value)
            self._shards.append([self._paths[id(value)], shape, offsets, self.encode(values)[1]])
            return ["shard", len(self._shards) - 1]
        if value.layout != torch.strided or type(value.detach()) is not torch.Tensor:
            raise TypeError(f"a {type(value).__name__} with {value.layout} is no dense tensor")
        expect_present(value, "a tensor of the state", CheckpointError)
        is_record = self._is_optimizer and value.dtype == torch.uint8
        key = id(value) if is_record else self._content_of(value)
        if key not in self._indices:
            self._records.update([len(self.tensors)] * is_record)
            self._indices[key] = len(self.tensors)
            self.tensors.append(value.detach())
        return ["tensor", self._indices[key], value.is_cuda]

    def parts(self, shared: Sequence[Shared], sites: Sequence[int], rank: int) -> dict[int, Part]:
        """Copies what `rank` writes to the host, and returns its files by number. `sites` has each
        rank's site."""
        parts, places = {}, {}
        for number, (holders, turn, contents) in enumerate(shared, len(sites)):
            if rank in holders:
                indices = [self._indices[content] for content in contents]
                places.update({index: [number, i] for i, index in enumerate(indices)})
                near = [holder for holder in holders if sites[holder] == sites[rank]]
                if near[turn % len(near)] == rank:
                    parts[number] = Part({"ranks": len(sites)}, self._copies(indices))
        own = [i for i in range(len(self.tensors)) if i not in places]
        places.update({index: [rank, i] for i, index in enumerate(own)})
        header = {
            "ranks": len(sites),
            **self._header,
            "tensors": [*map(places.get, sorted(places))],
        }
        return {**parts, rank: Part(header, self._copies(own))}

    def _copies(self, indices: Sequence[int]) -> list[torch.Tensor]:
        copies = iter(host_copies([self.tensors[i] for i in indices if i not in self._records]))
        return [self.tensors[i] if i in self._records else next(copies) for i in indices]

    def _content_of(self, tensor: torch.Tensor) -> str:
        """Returns an id that equal tensors of equal layout share."""
        if (memory := _memory_of(tensor)) not in self._known:
            packed = torch.empty_like(tensor, device="meta").stride()
            dense = tensor.detach().resolve_conj()
            flat = elements(dense if dense.stride() == packed else dense.clone())
            hashes = hashes_of([flat], flat.device)
            content = digest((hashes, tensor.dtype, tensor.shape, packed)).hex()
            self._known[memory] = tensor, content  # The tensor keeps its address from reuse.
        return self._known[memory][1]

    def _describe(self, state: State, name: str, values: Mapping[str, Any]) -> dict[str, Any]:
        """Tells the export which entries of the modules an optimizer trains, and how."""
        keys = defaultdict(list)
        for module in state.modules:
            for key, tensor in values[module].items():
                if isinstance(tensor, torch.Tensor):
                    keys[_memory_of(local(tensor))].append([module, key])
        listed_there = {p for module in state.modules.values() for p in module.parameters()}
        for p in state.trained(name):
            if not (p.tensor in listed_there or self._content_of(local(p.tensor)) in self._indices):
                raise CheckpointError(f"state lacks the trained '{p.name}'; add the model to it")
        replica = state.optimizers[name]._replica
        sets = [
            [
                [p.name, p.group, (Layer.UNKNOWN if p.tied else p.layer).name, keys[memory]]
                for p, memory in ((p, _memory_of(local(p.tensor))) for p in each.parameters)
                if not p.is_stand_in
            ]
            for each in replica.parameter_sets
        ]
        buckets = [each.engine.buckets for each in replica.parameter_sets]
        return {"rule": state.optimizers[name]._rule, "sets": sets, "buckets": buckets}
