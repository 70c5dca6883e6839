# SPDX-License-Identifier: Apache-2.0
"""Draws a script's batches, and finds the tensors in them."""

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from typing import Any

import torch

from .job import holds_batches


def endless(batches: Callable[[], Iterable[Any]]) -> Iterator[Any]:
    """Calls `batches` once for each epoch."""
    while True:
        if not holds_batches(epoch := batches()):
            raise TypeError(
                f"scape: batches() returned a {type(epoch).__name__}, expected an iterable of "
                "batches, such as a DataLoader"
            )
        is_empty = True
        for batch in epoch:
            is_empty = False
            yield batch
        if is_empty:
            raise ValueError("scape: batches() returned no batch; it is called for every epoch")


def tensors_in(batch: Any) -> Iterator[torch.Tensor]:
    if isinstance(batch, torch.Tensor):
        yield batch
    elif isinstance(batch, (Mapping, list, tuple)):
        for part in batch.values() if isinstance(batch, Mapping) else batch:
            yield from tensors_in(part)


def moved(batch: Any, device: torch.device) -> Any:
    """Returns new containers of the same types, so a loss may pop its labels in every epoch."""
    if isinstance(batch, torch.Tensor):
        return batch.to(device)
    if isinstance(batch, MutableMapping):
        result = copy.copy(batch)
        result.update({key: moved(part, device) for key, part in batch.items()})
        return result
    if isinstance(batch, (list, tuple)):
        parts = [moved(part, device) for part in batch]
        return type(batch)(*parts) if hasattr(batch, "_fields") else type(batch)(parts)
    return batch
