# SPDX-License-Identifier: Apache-2.0
"""Saves and restores rank-local tensors, which differ between the ranks.

Frameworks write rank 0's model alone, and torch.distributed.checkpoint keeps one rank's copy of a
plain tensor. So each rank's part of the optimizer's state also has its rank-local tensors, as a
CRC-32 and then torch.save of {"values": {name: tensor}, "state": {name: LocalOptimizer's entries}}.
"""

from __future__ import annotations

import warnings
from collections.abc import Collection, Sequence
from typing import Any

import torch

from .._model.parameters import Parameter, local
from .._model.rank_local import RankLocal
from .._model.selection import full_name, named_tensors
from .._model.storage import OFFLOADING, expect_present
from .._step.local_optimizer import LocalOptimizer
from .._torch import internals
from .._watch.audit import OFFLOADED, fingerprint, listed
from .packing import from_entry, to_entry

Tensors = dict[str, torch.Tensor]


def persistent_tensors(model: torch.nn.Module | None) -> Tensors:
    transient = {
        full_name(prefix, name)
        for prefix, module in (() if model is None else model.named_modules(remove_duplicate=False))
        for name in internals.non_persistent_buffers(module)
    }
    return {name: tensor for name, tensor in named_tensors(model) if name not in transient}


def own_tensors(rank_local: RankLocal, trained: Sequence[Parameter] = ()) -> Tensors:
    """The rank-local tensors that a checkpoint holds, each under one name."""
    own = rank_local.tensors(p.tensor for p in trained)
    names = {p.tensor: p.name for p in trained}
    names.update({t: name for name, t in persistent_tensors(rank_local.model).items() if t in own})
    return {name: tensor for tensor, name in names.items()}


def saved_tensors(optimizer: LocalOptimizer) -> Tensors:
    return own_tensors(optimizer.rank_local, optimizer.parameters)


def expect_in_memory(tensors: Tensors, error: type[Exception] = RuntimeError) -> None:
    for name, tensor in tensors.items():
        expect_present(tensor, f"the rank-local '{name}', whose values the state holds,", error)


def expect_packable(optimizer: LocalOptimizer) -> None:
    """Raises RuntimeError if pack() cannot read a tensor, or its result could not be loaded."""
    expect_in_memory(saved_tensors(optimizer))
    for p, state in optimizer.state.items():
        if p.tensor.shape != state["exp_avg"].shape:
            raise RuntimeError(
                f"scape: the rank-local '{p.name}' has shape {tuple(p.tensor.shape)} and its "
                f"moments {tuple(state['exp_avg'].shape)}. {OFFLOADING}"
            )


def pack(optimizer: LocalOptimizer) -> torch.Tensor | None:
    """Serializes the rank-local tensors and their optimizer state, or returns None if there are
    none. Call expect_packable() first.
    """
    values = saved_tensors(optimizer)
    return encode(values, {p.name: s for p, s in optimizer.state.items()}) if values else None


def encode(values: Tensors, state: dict[str, Tensors]) -> torch.Tensor:
    def copies(tensors: Tensors) -> Tensors:
        return {name: local(t).detach().to("cpu", copy=True) for name, t in tensors.items()}

    return to_entry({"values": copies(values), "state": {n: copies(s) for n, s in state.items()}})


def warn_of_rank_0(names: Collection[str], lacking: str) -> None:
    """Warns that all ranks got rank 0's values of the rank-local tensors `names`, because the
    checkpoint lacks the file or state that `lacking` describes.
    """
    if names:
        warnings.warn(
            f"scape: the checkpoint has only rank 0's {listed(names)}, which all ranks now have; "
            f"it lacks {lacking}, which would hold each rank's own",
            stacklevel=3,
        )


class LocalState:
    """Reads encode()'s bytes and validates them. Only the restore methods change anything."""

    def __init__(self, packed: torch.Tensor) -> None:
        saved = from_entry(packed, "the state's rank-local tensors")
        self.values: Tensors = saved["values"]
        self.state: dict[str, Tensors] = saved["state"]

    def expect_fit(self, optimizer: LocalOptimizer) -> None:
        now = {p.name for p in optimizer.parameters}
        if self.state and (changed := sorted(now.symmetric_difference(self.state))):
            raise ValueError(
                f"the saved run and this one do not both train {listed(changed)} as rank-local"
            )
        tensors = saved_tensors(optimizer)
        expect_in_memory(self._targets(tensors), ValueError)
        for name, tensor in tensors.items():
            shape = self.values.get(name, local(tensor)).shape
            if isinstance(tensor, torch.nn.Parameter) and shape != local(tensor).shape:
                raise ValueError(
                    f"parameter '{name}' was saved with shape {tuple(shape)} and has shape "
                    f"{tuple(local(tensor).shape)}"
                )

    def restore(self, optimizer: LocalOptimizer) -> OverwriteWarning:
        tensors = saved_tensors(optimizer)
        self.restore_values(tensors)
        for p in optimizer.parameters:
            optimizer.load(p, self.state.get(p.name, {}))
        if unused := sorted(self.values.keys() - tensors.keys()):
            warnings.warn(
                f"scape: the state has this rank's own {listed(unused)}, which are not restored "
                "because they are not rank-local now",
                stacklevel=2,
            )
        return OverwriteWarning(optimizer.rank_local.model, self._targets(tensors))

    def _targets(self, tensors: Tensors) -> Tensors:
        return {name: tensor for name, tensor in tensors.items() if name in self.values}

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def restore_values(self, tensors: Tensors) -> None:
        expect_in_memory(self._targets(tensors))
        for name in self._targets(tensors):
            tensor, value = local(tensors[name]), self.values[name]
            if tensor.shape != value.shape:  # a buffer may have been resized during training
                tensor.resize_(value.shape)
            tensor.copy_(value)

    def restore_model(self, model: torch.nn.Module) -> None:
        self.restore_values(persistent_tensors(model))


class OverwriteWarning:
    """Until remove(), warns once if loading the model's state replaces the restored `tensors`."""

    def __init__(
        self, model: torch.nn.Module | None = None, tensors: Tensors | None = None
    ) -> None:
        self._tensors = tensors or {}
        self._restored = {name: fingerprint(t) for name, t in self._tensors.items()}
        own = set(self._tensors.values())
        self._hooks = [
            module.register_load_state_dict_post_hook(self)
            for module in (() if model is None else model.modules())
            if not own.isdisjoint(
                [*module.parameters(recurse=False), *module.buffers(recurse=False)]
            )
        ]

    def __reduce__(self) -> tuple[Any, ...]:
        return OverwriteWarning, ()  # a copied or pickled model gets an inactive hook

    def __call__(self, module: torch.nn.Module, _: object) -> None:
        own = {*module.parameters(recurse=False), *module.buffers(recurse=False)}
        here = (name for name, tensor in self._tensors.items() if tensor in own)
        now = {name: fingerprint(self._tensors[name]) for name in here}
        if lost := [name for name in now if now[name] not in (self._restored[name], OFFLOADED)]:
            self._tensors = {}
            warnings.warn(
                f"scape: the model's state has overwritten this rank's own {listed(lost)}, which "
                "the optimizer's state had restored; load the optimizer after the model",
                stacklevel=2,
            )

    def remove(self) -> None:
        self._tensors = {}
        for hook in self._hooks:
            hook.remove()
