# SPDX-License-Identifier: Apache-2.0
"""Turns the ranks' states into the files of a checkpoint.

File r has the state of rank r. A tensor that several ranks have alike, such as a weight, goes into
one of the further files instead. Each site writes those from its own ranks' memory, so they need
not cross the link.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import torch

from .._comm.communicator import digest
from .._comm.hashes import hashes_of
from .._comm.lifeline import job_ranks
from .._comm.pages import host_copies
from .._model.matrices import Layer
from .._model.parallel import is_distributed
from .._model.parameters import local
from .._model.storage import expect_present
from .._model.tensor_table import elements
from .._state.format import KEY
from .._torch.internals import is_module_state
from ..optimizer import SparseOptimizer
from . import generators, pretrained, serialization
from .folder import CheckpointError, Part
from .shards import shard_of
from .state import State, is_stateful, leaves_of, parts_in

LEAST_SHARED_BYTES = 1 << 14  # A smaller storage stays within its entry.
_ALIGNMENT = 16  # the largest element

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


def _is_dense(tensor: torch.Tensor) -> bool:
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter)
    return is_plain and tensor.layout == torch.strided and not tensor.is_nested


def memory_of(tensor: torch.Tensor) -> tuple[object, ...]:
    """Returns a key that two tensors share if they are the same elements, or have none."""
    if not _is_dense(own := local(tensor)):
        return (id(tensor),)
    return own.data_ptr(), own.dtype, own.shape, own.stride()


def generator_ids(state: State) -> dict[str, str]:
    """Returns a hash of the state of each generator, by its path."""
    leaves = (pair for name, entry in state.given.items() for pair in leaves_of(entry, name))
    states = {path: generators.state_of(x) for path, x in leaves if generators.is_generator(x)}
    lists = {path: [x for _, x in leaves_of(state, "")] for path, state in states.items()}
    return {
        path: digest([x.tolist() if hasattr(x, "tolist") else x for x in each]).hex()
        for path, each in lists.items()
    }


def _storage_id(tensor: torch.Tensor) -> tuple[int, int]:
    storage = tensor.untyped_storage()
    return storage.data_ptr(), storage.nbytes()


def _without_gaps(tensor: torch.Tensor) -> torch.Tensor:
    if (
        tensor.is_contiguous()
        or tensor.stride() == torch.empty_like(tensor, device="meta").stride()
    ):
        return tensor
    return tensor.detach().clone()


class Snapshot:
    """Serializes this rank's state. It refers to the large tensors until parts() has copied them.

    Attributes:
        sizes: the tensors that other ranks may have too.
        weights: for each optimizer, its replicas and an id of the weights that they must share.
    """

    def __init__(self, state: State, values: Mapping[str, Any]) -> None:
        self._state = state
        self._hashes: dict[tuple[int, int], int] = {}  # by address and bytes
        self._kept: list[torch.Tensor] = []  # These keep those addresses from reuse.
        self._seen: list[torch.Tensor] = []
        # Each large storage has its number, a tensor in it, and the range of bytes that is in use.
        self._spans: dict[tuple[int, int], tuple[int, torch.Tensor, int, int]] = {}
        self._shards: list[tuple[str, list[list[int]], torch.Tensor]] = []
        # The optimizers have made their records for this save, so these need no copy.
        made = (t for name in state.optimizers for t in parts_in(values[name]).values())
        self._records = {*map(_storage_id, made)}
        self._entries = [self._serialized(name, value) for name, value in values.items()]
        shards = [each for *_, each in self._shards]
        self._entries.append(serialization.dumps(shards, partial(self._tensor, None)))

        self._bytes = [
            t.new_empty(0, dtype=torch.uint8).set_(t.untyped_storage(), begin, [end - begin])
            for _, t, begin, end in self._spans.values()
        ]
        live = [i for i, storage in enumerate(self._spans) if storage not in self._records]
        self._indices: dict[str, int] = {}
        for i, value in zip(live, self._hashed([self._bytes[i] for i in live])):
            # Equal tensors of one rank stay apart, since they may change apart after a load.
            content = f"{value:x}-{self._bytes[i].nbytes}"
            while content in self._indices:
                content = digest(content).hex()
            self._indices[content] = i
        self.sizes = {content: self._bytes[i].nbytes for content, i in self._indices.items()}
        self._header = self._description(values)
        self.weights = {}
        for name, optimizer in state.optimizers.items():
            exempt = optimizer._replica.audit.tables.unequal
            hashes = self._hashed(p.tensor for p in state.trained(name) if p not in exempt)
            self.weights[name] = job_ranks(optimizer._replica.replicas.group), digest(hashes)

    def parts(
        self, shared: Sequence[Shared], sites: Sequence[int], places: Sequence[Any], rank: int
    ) -> dict[int, Part]:
        """Copies what `rank` writes to the host, and returns its files by number. `sites` and
        `places` have each rank's site and State.place()."""
        parts, found = {}, {}
        for number, (holders, turn, contents) in enumerate(shared, len(sites)):
            if rank in holders:
                indices = [self._indices[content] for content in contents]
                found.update({index: [number, i] for i, index in enumerate(indices)})
                near = [holder for holder in holders if sites[holder] == sites[rank]]
                if near[turn % len(near)] == rank:
                    parts[number] = Part({"ranks": len(sites)}, self._copies(indices))
        own = [i for i in range(len(self._bytes)) if i not in found]
        found.update({index: [rank, i] for i, index in enumerate(own, len(self._entries))})
        header = {
            **self._header,
            "ranks": len(sites),
            "sites": len({*sites}),
            "partitions": len({place[0] for place in places}),
            "place": places[rank],
            "tensors": [[*found[i], begin, t.is_cuda] for i, t, begin, _ in self._spans.values()],
        }
        return {**parts, rank: Part(header, [*self._entries, *self._copies(own)])}

    def _copies(self, indices: Sequence[int]) -> list[torch.Tensor]:
        live = sorted({*self._indices.values()}.intersection(indices))
        copies = dict(zip(live, host_copies([self._bytes[i] for i in live])))
        return [copies.get(i, self._bytes[i]) for i in indices]

    def _serialized(self, name: str, value: Any) -> torch.Tensor:
        """Raises CheckpointError for a value that a load would refuse."""
        entry, lent = self._state.entries[name], self._records
        if name in self._state.modules:
            tensors = map(local, (*entry.parameters(), *entry.buffers()))
            lent = {*map(_storage_id, filter(_is_dense, tensors))}

        # An optimizer has a 0 for each parameter.
        zeros = value["state"].values() if isinstance(entry, SparseOptimizer) else ()
        placeholders = {id(each[KEY]) for each in zeros if torch.is_tensor(each.get(KEY))}
        paths = cache(lambda: {id(x): path for path, x in reversed([*leaves_of(value, name)])})
        # A trial load takes long for many tensors, and the usual model and optimizer need none.
        needs_trial = name not in self._state.modules and name not in self._state.optimizers

        def refer(each: Any) -> tuple[Any, ...] | None:
            nonlocal needs_trial
            needs_trial = needs_trial or not serialization.is_usual(each)
            if id(each) in placeholders:
                return "integer", int(each)
            if is_stateful(each) and not is_stateful(entry) and id(each) in paths():
                return "entry", paths()[id(each)]
            if not (isinstance(each, torch.Tensor) and is_distributed(each)):
                return self._tensor(lent, each)
            shard, path = shard_of(each), paths().get(id(each), f"{name}#{len(self._shards)}")
            self._shards.append((path, shard.box, shard.values))
            return "shard", len(self._shards) - 1

        def live(i: int, dtype: torch.dtype, *view: Any) -> torch.Tensor:
            return spans[i].new_empty(0, dtype=dtype).set_(spans[i].untyped_storage(), *view[:3])

        try:
            data = serialization.dumps(value, refer)
            spans = [tensor for _, tensor, *_ in self._spans.values()]
            if needs_trial:
                serialization.loads(data, self._state.device, tensor=live, shard=int, entry=str)
        except Exception as error:  # pickle passes on the errors of any object.
            cause = str(error).rpartition("WeightsUnpickler error: ")[2].strip().partition("\n")[0]
            raise CheckpointError(f"state[{name!r}] cannot be saved: {cause}") from error
        return data

    def _tensor(self, lent: Collection[object] | None, t: Any) -> tuple[Any, ...] | None:
        """Refers to a large plain tensor. Whoever loads the storages in `lent`, or all with None,
        copies them, and so may get them mapped from the file."""
        if not isinstance(t, torch.Tensor):
            return None
        expect_present(t, "a tensor", ValueError)
        if type(t) is not torch.Tensor or not _is_dense(t):
            return None
        self._seen.append(t)
        storage, size = _storage_id(t), t.element_size()
        is_special = t.is_quantized or t.is_conj() or t.is_neg() or vars(t)
        if is_special or storage[1] < LEAST_SHARED_BYTES or not t.numel():
            return None
        begin = t.storage_offset() * size // _ALIGNMENT * _ALIGNMENT
        end = (
            t.storage_offset() + 1 + sum((n - 1) * s for n, s in zip(t.shape, t.stride()))
        ) * size
        i, _, first, last = self._spans.get(storage, (len(self._spans), t, begin, end))
        self._spans[storage] = i, t, min(first, begin), max(last, end)
        view = t.dtype, t.storage_offset(), (*t.shape,), t.stride(), t.requires_grad
        return "tensor", i, *view, lent is None or storage in lent

    def _hashed(self, tensors: Iterable[torch.Tensor]) -> list[int]:
        """Hashes each tensor's elements in the order of their memory, once for each range."""
        dense = [_without_gaps(local(each)) for each in tensors]
        self._kept += dense
        ranges = [(each.data_ptr(), each.nbytes) for each in dense]
        new = {key: each for key, each in zip(ranges, dense) if key not in self._hashes}
        flat = [elements(each.detach()).view(torch.uint8) for each in new.values()]
        self._hashes.update(zip(new, hashes_of(flat, self._state.device)))
        return [self._hashes[key] for key in ranges]

    def _description(self, values: Mapping[str, Any]) -> dict[str, Any]:
        state, keys = self._state, defaultdict(list)
        trained = {memory_of(p.tensor): p for name in state.optimizers for p in state.trained(name)}
        modules, ties = {}, {}
        for name, value in values.items():
            items = value.items() if isinstance(value, Mapping) else ()
            held = {k: memory_of(t) for k, t in items if isinstance(k, str) and torch.is_tensor(t)}
            is_trained = not trained.keys().isdisjoint(held.values())
            if is_trained or name in state.modules or is_module_state(value):
                modules[name] = (
                    name not in state.modules,
                    name not in state.modules and not is_trained,
                )
                first = {memory: key for key, memory in reversed(held.items())}
                ties[name] = {
                    key: first[at] for key, at in held.items() if at[0] and first[at] != key
                }
                for key, memory in held.items():
                    keys[memory].append([name, key])
        listed = {p for module in state.modules.values() for p in module.parameters()}
        if others := [p for at, p in trained.items() if not (keys[at] or p.tensor in listed)]:
            shapes = {local(p.tensor).shape for p in others}
            saved = {*self._hashed(t for t in self._seen if t.shape in shapes)}
            for p in (p for p in others if self._hashed([p.tensor])[0] not in saved):
                raise CheckpointError(f"state lacks the trained '{p.name}'; add the model to it")
        return {
            "state": {name: i for i, name in enumerate(values)},
            "shards": [[path, *box] for path, box, _ in self._shards],
            "generators": generator_ids(state),
            "node": state.leader._replica.ranks_per_node if state.leader else 1,
            "modules": sorted(modules, key=modules.__getitem__),
            "ties": ties,
            "configs": {name: pretrained.config_of(each) for name, each in state.modules.items()},
            "optimizers": {name: self._sets_of(name, keys) for name in state.optimizers},
        }

    def _sets_of(self, name: str, keys: Mapping[Any, list[list[str]]]) -> dict[str, Any]:
        """Tells the export which entries of the modules an optimizer trains, and how."""
        optimizer = self._state.optimizers[name]
        sets = [
            [
                [p.name, p.group, (Layer.UNKNOWN if p.tied else p.layer).name, keys[memory]]
                for p, memory in ((p, memory_of(p.tensor)) for p in each.parameters)
                if not p.is_stand_in
            ]
            for each in optimizer._replica.parameter_sets
        ]
        buckets = [each.engine.buckets for each in optimizer._replica.parameter_sets]
        return {"rule": optimizer._rule, "sets": sets, "buckets": buckets}
