# SPDX-License-Identifier: Apache-2.0
"""Finds Inf and NaN in tensors, and keeps them out of a broadcast."""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import TypeVar

import torch

from .. import _core
from .._comm.communicator import Communicator
from .._model.parameters import local
from .._model.storage import absence
from .._torch import internals

Key = TypeVar("Key")

_EXPONENTS = {torch.float32: 0x7F800000, torch.bfloat16: 0x7F807F80, torch.float16: 0x7C007C00}


def _is_float(tensor: torch.Tensor) -> bool:
    """Returns whether this is a plain, dense floating-point tensor of at least 16 bits. torch has
    no reductions for 8-bit floats, and a tensor subclass may have none either."""
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
    return bool(is_plain and tensor.is_floating_point() and tensor.element_size() > 1)


def peaks(tensors: Iterable[torch.Tensor], device: torch.device) -> torch.Tensor:
    """Returns a few extreme values that include the largest magnitude in `tensors`, or a NaN if
    they contain one. Only plain floating-point tensors count. Reads each tensor once, without
    copying it or waiting for the device."""
    filled = [tensor.detach() for tensor in tensors if _is_float(tensor) and tensor.numel()]
    if not filled:
        return torch.zeros(1, device=device)
    if device.type == "cuda":
        found = internals.foreach_norm(filled, torch.inf)
    else:  # On the CPU, the infinity norm is not vectorized.
        found = [bound for tensor in filled for bound in tensor.aminmax()]
    return torch.stack([value.to(device) for value in found])


def nonfinite_counts(tensors: Mapping[Key, torch.Tensor]) -> dict[Key, int]:
    """Counts the Infs and NaNs in each tensor, and omits tensors that are finite or not in memory.
    Waits for the device."""
    counts = {}
    for key, whole in tensors.items():
        if not absence(whole):
            tensor = local(whole).detach()
            if not peaks([tensor], tensor.device).isfinite().all():
                counts[key] = tensor.numel() - int(tensor.isfinite().count_nonzero())
    return counts


def _in_memory_order(tensor: torch.Tensor) -> torch.Tensor:
    """Permutes the dimensions into memory order. The view is contiguous unless it has gaps."""
    if tensor.is_contiguous():
        return tensor
    return tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))


class FiniteCheck:
    """A check for Inf and NaN that is cheap enough for every step. After its first call, it
    allocates memory only for tensors that have gaps or are on another device."""

    def __init__(self) -> None:
        self._bounds: dict[torch.dtype, tuple[torch.Tensor, ...]] = {}

    def mark(self, tensors: Iterable[torch.Tensor], flag: torch.Tensor, value: int) -> None:
        """Sets the one-byte tensor `flag` to `value` if any tensor has an Inf or a NaN. Does not
        wait for the device."""
        ranges: dict[torch.dtype, list[tuple[int, int]]] = {}
        device = flag.device
        for tensor in (_in_memory_order(t) for t in tensors if _is_float(t) and t.numel()):
            if tensor.is_cpu:
                if not self._is_finite(tensor.detach()):
                    flag.fill_(value)
            elif tensor.device == device and tensor.is_contiguous() and tensor.dtype in _EXPONENTS:
                ranges.setdefault(tensor.dtype, []).append((tensor.data_ptr(), tensor.nbytes))
            else:
                flag.masked_fill_(~peaks([tensor], device).isfinite().all(), value)
        for dtype, alike in ranges.items():
            stream = internals.current_stream_address(device.index)
            _core.flag_nonfinite(alike, _EXPONENTS[dtype], flag.data_ptr(), value, stream)

    def _is_finite(self, tensor: torch.Tensor) -> bool:
        if tensor.dtype not in self._bounds:
            with torch.inference_mode(False):
                self._bounds[tensor.dtype] = tensor.new_empty(()), tensor.new_empty(())
        return all(map(math.isfinite, torch.aminmax(tensor, out=self._bounds[tensor.dtype])))


class _Flat:
    """A flat buffer for concatenated tensors of one dtype, with scratch memory for checking that
    received values are finite."""

    def __init__(self, length: int, dtype: torch.dtype, device: torch.device) -> None:
        with torch.inference_mode(False):
            self.values = torch.empty(length, dtype=dtype, device=device)
            self._above, self._below = self.values.new_empty(2, length, dtype=torch.bool)
            self._low, self._high = (self.values.new_full((), x) for x in (-math.inf, math.inf))

    def take_finite(self, arrived: torch.Tensor) -> None:
        torch.gt(arrived, self._low, out=self._above)
        torch.lt(arrived, self._high, out=self._below)
        torch.where(self._above.logical_and_(self._below), arrived, self.values, out=self.values)


class FiniteBroadcast:
    """Broadcasts only the finite elements of tensors. It reuses its buffers, so for contiguous
    tensors a call allocates nothing but the message."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._flats: dict[torch.dtype, _Flat] = {}

    def run(self, tensors: Sequence[torch.Tensor], source: int = 0) -> None:
        """Broadcasts `tensors` from rank `source` in one message. Where an element is Inf or NaN
        there, each rank keeps its own value."""
        floats: dict[torch.dtype, list[torch.Tensor]] = {}
        for tensor in filter(_is_float, tensors):
            floats.setdefault(tensor.dtype, []).append(tensor.detach())
        sent = [*map(self._flatten, floats.values()), *(t for t in tensors if not _is_float(t))]
        for own, arrived in self._comm.broadcast_copies(sent, source):
            if not _is_float(own):
                own.copy_(arrived)
                continue
            self._flats[own.dtype].take_finite(arrived)
            alike = floats[own.dtype]
            for tensor, values in zip(alike, own.split([t.numel() for t in alike])):
                tensor.copy_(values.view_as(tensor))

    def _flatten(self, alike: Sequence[torch.Tensor]) -> torch.Tensor:
        dtype, device = alike[0].dtype, self._comm.memory.device
        length = sum(t.numel() for t in alike)
        if dtype not in self._flats or len(self._flats[dtype].values) != length:
            self._flats[dtype] = _Flat(length, dtype, device)
        return torch.cat([t.flatten().to(device) for t in alike], out=self._flats[dtype].values)
