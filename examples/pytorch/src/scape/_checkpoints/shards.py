# SPDX-License-Identifier: Apache-2.0
"""Describes the ranks' parts of a DTensor, and assembles any other part from them."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import torch

from .._model.parallel import is_distributed


@dataclass
class Shard:
    """The box of a tensor of `shape` that begins at `offsets`."""

    shape: list[int]
    offsets: list[int]
    values: torch.Tensor

    @property
    def box(self) -> list[list[int]]:
        return [self.shape, self.offsets, [*self.values.shape]]


def shard_of(tensor: torch.Tensor) -> Shard:
    """Returns this rank's part of a DTensor, or all of a plain tensor."""
    if not is_distributed(tensor):
        return Shard([*tensor.shape], [0] * tensor.dim(), tensor.detach())
    if any(placement.is_partial() for placement in tensor.placements):
        raise ValueError("a DTensor is a partial sum; redistribute it first")
    (item,) = tensor.__create_write_items__("", tensor)
    return Shard([*tensor.shape], [*item.tensor_data.chunk.offsets], tensor.detach().to_local())


def assembled(path: str, like: torch.Tensor, shards: Sequence[Shard]) -> torch.Tensor:
    """Returns a tensor that is placed as `like` is, with the dtype and the values of the `shards`.
    Where they overlap, the first counts. Raises ValueError unless they cover it."""
    if shards[0].shape != [*like.shape]:
        shapes = f"{tuple(shards[0].shape)} and has shape {tuple(like.shape)}"
        raise ValueError(f"'{path}' was saved with shape {shapes}")
    target = shard_of(result := torch.empty_like(like, dtype=shards[0].values.dtype))
    is_filled = torch.zeros(target.values.shape, dtype=torch.bool, device="cpu")
    distinct = {str(each.box): each for each in reversed(shards) if each.shape == target.shape}
    for shard in sorted(distinct.values(), key=lambda each: each is shards[0]):
        here, there = [], []
        for at, n, saved_at, saved_n in zip(*target.box[1:], *shard.box[1:]):
            begin = max(at, saved_at)
            end = max(min(at + n, saved_at + saved_n), begin)
            here.append(slice(begin - at, end - at))
            there.append(slice(begin - saved_at, end - saved_at))
        target.values[(*here,)], is_filled[(*here,)] = shard.values[(*there,)], True
    if not is_filled.all():
        raise ValueError(f"the checkpoint lacks {int((~is_filled).sum())} elements of '{path}'")
    return result


def placed_alike(path: str, saved: Shard, tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Finds a DTensor's layout for an object that makes it lazily, as torch.optim does."""
    alike = [t for t in tensors if is_distributed(t) and [*t.shape] == saved.shape]
    if len({(t.device_mesh, t.placements) for t in alike}) > 1:
        alike = [t for t in alike if shard_of(t).box == saved.box]
    if not alike:
        raise ValueError(f"'{path}' was sharded as no tensor of this state is")
    return alike[0]
