# SPDX-License-Identifier: Apache-2.0
"""Finds Inf and NaN in tensors, and keeps them out of a broadcast."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TypeVar

import torch

from .._comm.communicator import Communicator
from .._model.parameters import local
from .._model.storage import absence
from .._torch import internals

Key = TypeVar("Key")


def _is_float(tensor: torch.Tensor) -> bool:
    """torch has no reductions for 8-bit floats, and a subclass may have none."""
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
    return bool(is_plain and tensor.is_floating_point() and tensor.element_size() > 1)


def peaks(tensors: Iterable[torch.Tensor], device: torch.device) -> torch.Tensor:
    """A few values that include the largest magnitude of the plain `tensors`, or a NaN if they have
    one. It reads them once, copies none, and does not wait for the device."""
    filled = [tensor.detach() for tensor in tensors if _is_float(tensor) and tensor.numel()]
    if not filled:
        return torch.zeros(1, device=device)
    if device.type == "cuda":
        found = internals.foreach_norm(filled, torch.inf)
    else:  # where that norm is not vectorized
        found = [bound for tensor in filled for bound in tensor.aminmax()]
    return torch.stack([value.to(device) for value in found])


def nonfinite_counts(tensors: Mapping[Key, torch.Tensor]) -> dict[Key, int]:
    """Counts the Infs and NaNs of those that have any and are in memory. Waits for the device."""
    counts = {}
    for key, whole in tensors.items():
        if not absence(whole):
            tensor = local(whole).detach()
            if not peaks([tensor], tensor.device).isfinite().all():
                counts[key] = tensor.numel() - int(tensor.isfinite().count_nonzero())
    return counts


def broadcast_finite(comm: Communicator, tensors: Sequence[torch.Tensor]) -> None:
    """From rank 0, in one message. Where that has an Inf or a NaN, each rank keeps its own."""
    floats: dict[object, list[torch.Tensor]] = {}
    for tensor in filter(_is_float, tensors):
        floats.setdefault(tensor.dtype, []).append(tensor.detach())
    device = comm.memory.device
    own = [torch.cat([t.flatten().to(device) for t in alike]) for alike in floats.values()]
    arrived = own if comm.rank == 0 else [*map(torch.empty_like, own)]
    comm.broadcast_together([*arrived, *(t for t in tensors if not _is_float(t))])
    for alike, kept, theirs in zip(floats.values(), own, arrived) if comm.rank else ():
        torch.where(theirs.isfinite(), theirs, kept, out=kept)
        for tensor, values in zip(alike, kept.split([t.numel() for t in alike])):
            tensor.copy_(values.view_as(tensor))
