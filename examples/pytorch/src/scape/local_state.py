# SPDX-License-Identifier: Apache-2.0
"""Saves and restores what belongs to one rank.

Frameworks write rank 0's model alone, and torch.distributed.checkpoint keeps one rank's copy of a
plain tensor. So each rank's part of the optimizer's state also has its rank-local tensors, as a
CRC-32 and then torch.save of {"values": {name: tensor}, "state": {name: LocalOptimizer's entries}}.
"""

from __future__ import annotations

import io
import warnings
import zlib
from typing import Any

import torch

from .audit import fingerprint, listed
from .local_optimizer import LocalOptimizer
from .parameters import local, plain_name
from .rank_local import named_tensors

_CRC_BYTES = 4


def _persistent(model: torch.nn.Module | None) -> dict[str, torch.Tensor]:
    transient = {
        plain_name(f"{prefix}.{name}".lstrip("."))
        for prefix, module in (() if model is None else model.named_modules(remove_duplicate=False))
        for name in module._non_persistent_buffers_set
    }
    return {name: tensor for name, tensor in named_tensors(model) if name not in transient}


def saved_tensors(optimizer: LocalOptimizer) -> dict[str, torch.Tensor]:
    """The rank-local tensors that a checkpoint holds, each under one name."""
    rank_local = optimizer.rank_local
    own = rank_local.tensors(p.tensor for p in optimizer.parameters)
    names = {p.tensor: p.name for p in optimizer.parameters}
    names.update({t: name for name, t in _persistent(rank_local.model).items() if t in own})
    return {name: tensor for tensor, name in names.items()}


def pack(optimizer: LocalOptimizer) -> torch.Tensor | None:
    """Returns bytes, or None if this rank has nothing of its own."""

    def copies(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        return {name: local(t).detach().to("cpu", copy=True) for name, t in tensors.items()}

    if not (values := copies(saved_tensors(optimizer))):
        return None
    file = io.BytesIO()
    state = {p.name: copies(entries) for p, entries in optimizer.state.items()}
    torch.save({"values": values, "state": state}, file)
    data = bytearray(zlib.crc32(file.getbuffer()).to_bytes(_CRC_BYTES, "little"))
    data += file.getbuffer()
    return torch.frombuffer(data, dtype=torch.uint8).clone()


class LocalState:
    """Reads pack()'s bytes and validates them. Only the restore methods change anything."""

    def __init__(self, packed: torch.Tensor) -> None:
        data = packed.cpu().numpy().tobytes()
        crc, content = int.from_bytes(data[:_CRC_BYTES], "little"), data[_CRC_BYTES:]
        if zlib.crc32(content) != crc:
            raise ValueError("the state's rank-local tensors are corrupt")
        saved = torch.load(io.BytesIO(content), map_location="cpu", weights_only=True)
        self.values: dict[str, torch.Tensor] = saved["values"]
        self.state: dict[str, dict[str, torch.Tensor]] = saved["state"]

    def expect_fit(self, optimizer: LocalOptimizer) -> None:
        now = {p.name for p in optimizer.parameters}
        if self.state and (changed := sorted(now.symmetric_difference(self.state))):
            raise ValueError(
                f"the saved run and this one do not both train {listed(changed)} as rank-local"
            )
        for name, tensor in saved_tensors(optimizer).items():
            shape = self.values.get(name, local(tensor)).shape
            if isinstance(tensor, torch.nn.Parameter) and shape != local(tensor).shape:
                raise ValueError(
                    f"parameter '{name}' was saved with shape {tuple(shape)} and has shape "
                    f"{tuple(local(tensor).shape)}"
                )

    def restore(self, optimizer: LocalOptimizer) -> OverwriteWarning:
        tensors = saved_tensors(optimizer)
        self._restore_values(tensors)
        for p in optimizer.parameters:
            optimizer.load(p, self.state.get(p.name, {}))
        if unused := sorted(self.values.keys() - tensors.keys()):
            warnings.warn(
                f"scape: the state has this rank's own {listed(unused)}, which are not restored "
                "because they are not rank-local now",
                stacklevel=2,
            )
        restored = {name: tensor for name, tensor in tensors.items() if name in self.values}
        return OverwriteWarning(optimizer.rank_local.model, restored)

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def _restore_values(self, tensors: dict[str, torch.Tensor]) -> None:
        for name in self.values.keys() & tensors.keys():
            tensor, value = local(tensors[name]), self.values[name]
            if tensor.shape != value.shape:  # a buffer that grows
                tensor.resize_(value.shape)
            tensor.copy_(value)

    def restore_model(self, model: torch.nn.Module) -> None:
        self._restore_values(_persistent(model))


class OverwriteWarning:
    """Until remove(), warns if loading the model's state replaces the restored `tensors`."""

    def __init__(
        self, model: torch.nn.Module | None = None, tensors: dict[str, torch.Tensor] | None = None
    ) -> None:
        self._tensors = tensors or {}
        self._restored = {name: fingerprint(t) for name, t in self._tensors.items()}
        self._hook = None if model is None else model.register_load_state_dict_post_hook(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return OverwriteWarning, ()  # in a copy of the model it does nothing

    def __call__(self, *_: object) -> None:
        if lost := [n for n, t in self._tensors.items() if fingerprint(t) != self._restored[n]]:
            warnings.warn(
                f"scape: the model's state has overwritten this rank's own {listed(lost)}, which "
                "the optimizer's state had restored; load the model first",
                stacklevel=2,
            )

    def remove(self) -> None:
        self._tensors = {}
        if self._hook is not None:
            self._hook.remove()
