# SPDX-License-Identifier: Apache-2.0
"""Lets torch.distributed.checkpoint (DCP) describe sharded tensors and reassemble them.

DCP's own storage and coordination are not used: they unpickle files and peers' messages, and need
a folder that all ranks see.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.metadata import TensorProperties

from .._model.parallel import is_distributed


class Shard(NamedTuple):
    """The box of a tensor of `shape` that begins at `offsets`."""

    shape: Sequence[int]
    offsets: Sequence[int]
    values: torch.Tensor


def sharded_in(tree: object, path: str) -> Iterator[tuple[str, torch.Tensor]]:
    """Yields the DTensors in nested containers, each with its path."""
    if isinstance(tree, torch.Tensor) and is_distributed(tree):
        yield path, tree
    elif isinstance(tree, (Mapping, list, tuple)):
        for key, child in tree.items() if isinstance(tree, Mapping) else enumerate(tree):
            yield from sharded_in(child, f"{path}.{key}")


def shard_of(tensor: torch.Tensor) -> Shard:
    """Returns this rank's part of a DTensor."""
    (item,) = tensor.__create_write_items__("", tensor)
    return Shard([*tensor.shape], [*item.tensor_data.chunk.offsets], tensor.to_local())


class _Reader(dcp.StorageReader):  # type: ignore[misc]
    def __init__(self, shards: Mapping[str, Sequence[Shard]]) -> None:
        self._shards: dict[str, dict[torch.Size, Shard]] = {path: {} for path in shards}
        for path, copies in shards.items():
            for shard in copies:
                if shard.values.numel() and shard.shape == copies[0].shape:
                    self._shards[path].setdefault(torch.Size(shard.offsets), shard)

    def read_metadata(self, *_: Any, **__: Any) -> dcp.Metadata:
        described = {}
        for path, shards in self._shards.items():
            first = next(iter(shards.values()))
            boxes = [dcp.ChunkStorageMetadata(at, s.values.shape) for at, s in shards.items()]
            properties = TensorProperties(dtype=first.values.dtype)
            described[path] = dcp.TensorStorageMetadata(properties, torch.Size(first.shape), boxes)
        return dcp.Metadata(described)

    def read_data(self, plan: dcp.LoadPlan, planner: dcp.LoadPlanner) -> torch.futures.Future[None]:
        for item in plan.items:
            values = self._shards[item.storage_index.fqn][item.storage_index.offset].values
            box = tuple(slice(at, at + n) for at, n in zip(item.storage_offsets, item.lengths))
            planner.resolve_tensor(item).copy_(values[box])
        done: torch.futures.Future[None] = torch.futures.Future()
        done.set_result(None)
        return done

    def prepare_local_plan(self, plan: dcp.LoadPlan) -> dcp.LoadPlan:
        return plan

    def prepare_global_plan(self, plans: list[dcp.LoadPlan]) -> list[dcp.LoadPlan]:
        return plans

    def reset(self, *_: Any, **__: Any) -> None:
        """This reader keeps nothing between loads."""

    set_up_storage_reader = reset

    @classmethod
    def validate_checkpoint_id(cls, _: object) -> bool:
        return False


@torch.no_grad()  # type: ignore[untyped-decorator]
def fill(targets: Mapping[str, torch.Tensor], shards: Mapping[str, Sequence[Shard]]) -> None:
    """Copies into each target, which may be a DTensor, the elements that it has of the shards with
    its path. Of several shards at the same offsets, the first counts. It does not communicate."""
    wanted = {path: t for path, t in targets.items() if any(s.values.numel() for s in shards[path])}
    if wanted:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "torch.distributed is disabled")
            reader = _Reader({path: shards[path] for path in wanted})
            dcp.load(wanted, storage_reader=reader, no_dist=True)
