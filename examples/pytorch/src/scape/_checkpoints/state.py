# SPDX-License-Identifier: Apache-2.0
"""The objects that a script has named in its state."""

from collections.abc import Iterator, Mapping
from dataclasses import fields
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parameter import is_lazy
from torch.optim.lr_scheduler import LRScheduler

from .._comm.communicator import digest
from .._model.parameters import Parameter, local
from .._model.storage import absence
from .._state.format import KEY, Parts
from .._state.local import persistent_tensors
from .._torch.internals import pytree
from ..optimizer import SparseOptimizer

_FLOATS = torch.float16, torch.bfloat16, torch.float32, torch.float64
_ATOMS = {type(None), bool, int, float, str}


def is_stateful(value: object) -> bool:
    return hasattr(value, "load_state_dict")


def holds_only_atoms(value: Any) -> bool:
    """Such a container may be large, and has nothing that is restored in place."""
    items = value.values() if type(value) is dict else value
    return type(value) in (dict, list, tuple) and _ATOMS.issuperset(map(type, items))


def _is_parts(value: object) -> bool:
    return isinstance(value, dict) and "ranks" in value and any("-notes" in str(k) for k in value)


def leaves_of(tree: object, name: str) -> Iterator[tuple[str, Any]]:
    """Yields what nested containers hold, each with a path such as "name.key.0"."""
    pairs, _ = pytree.tree_flatten_with_path(tree, lambda x: holds_only_atoms(x) or _is_parts(x))
    for keys, leaf in pairs:
        yield ".".join([name, *(str(getattr(key, fields(key)[0].name)) for key in keys)]), leaf


def parts_in(value: object) -> Parts:
    """Returns scape's entries in the state of an optimizer, or of a wrapper around one."""
    for leaf in filter(_is_parts, pytree.tree_iter(value, _is_parts)):
        return leaf  # type: ignore[no-any-return]
    raise ValueError(f"the state of an optimizer lacks its entry '{KEY}'")


def _optimizer_in(entry: object, depth: int = 3) -> SparseOptimizer | None:
    """Finds scape's optimizer, also within wrappers such as Accelerate's."""
    if isinstance(entry, SparseOptimizer):
        return entry
    if not depth or not is_stateful(entry) or isinstance(entry, torch.nn.Module):
        return None
    inner = (_optimizer_in(each, depth - 1) for each in getattr(entry, "__dict__", {}).values())
    return next(filter(None, inner), None)


def _distance(entry: object) -> tuple[bool, bool]:
    """A scheduler holds an optimizer too, but has no `param_groups`, and does not save it."""
    return not isinstance(entry, SparseOptimizer), not hasattr(entry, "param_groups")


class State:
    """The argument `state` of Checkpoints, as it is at one call.

    Attributes:
        entries: its entries. An object with load_state_dict() inside a container is an entry too,
            named by its path.
        optimizers: scape's optimizers, by their entries' names. The first one is the `leader`.
    """

    def __init__(self, given: Mapping[str, Any]) -> None:
        if not isinstance(given, Mapping) or not all(isinstance(key, str) for key in given):
            raise TypeError("scape: state must map names to objects, as in {'model': model, ...}")
        self.given, self.entries = given, dict(given)
        for name, entry in given.items():
            self.entries.update((path, x) for path, x in leaves_of(entry, name) if is_stateful(x))
        holders: dict[SparseOptimizer, str] = {}
        for name in sorted(self.entries, key=lambda name: _distance(self.entries[name])):
            entry = self.entries[name]
            if not isinstance(entry, LRScheduler) and (found := _optimizer_in(entry)):
                holders.setdefault(found, name)
        own = [(name, optimizer) for optimizer, name in holders.items()]
        self.optimizers = dict(sorted(own, key=lambda pair: bool(pair[1]._training.leader)))
        self.leader = next(iter(self.optimizers.values()), None)
        self.modules = {n: e for n, e in self.entries.items() if isinstance(e, torch.nn.Module)}
        followers = {other for _, optimizer in own for other in optimizer._followers}
        if not followers.issubset(self.optimizers.values()):
            raise ValueError("scape: state lacks an optimizer of also_steps")

    @property
    def device(self) -> torch.device:
        if self.leader is not None:
            return self.leader._training.device
        has_gpu = any(p.is_cuda for each in self.modules.values() for p in each.parameters())
        is_nccl = dist.is_initialized() and dist.get_backend() == "nccl"
        return torch.device(torch.cuda.current_device() if has_gpu or is_nccl else "cpu")

    def memory(self) -> list[object]:
        """Returns the optimizers and the tensors' storages, by which another state can tell that it
        has the same model, be that a module or its state_dict()."""
        leaves = [leaf for name, entry in self.given.items() for _, leaf in leaves_of(entry, name)]
        leaves += (p for module in self.modules.values() for p in module.parameters())
        tensors = (local(x) for x in leaves if torch.is_tensor(x) and not is_lazy(x))
        storages = (x.untyped_storage() for x in tensors if x.layout == torch.strided)
        return [*self.modules.values(), *self.optimizers.values(), *storages]

    def trained(self, name: str) -> list[Parameter]:
        """Returns the parameters that an optimizer syncs between its replicas."""
        sets = self.optimizers[name]._replica.parameter_sets
        return [p for each in sets for p in each.parameters if not p.is_stand_in]

    def place(self, rank: int, size: int) -> list[Any]:
        """Returns an id of this rank's model partition, its replica's number, and their count."""
        names = [[name for name, _ in each.named_parameters()] for each in self.modules.values()]
        if self.leader is None:
            return [digest(names).hex(), rank, size]
        parts, replicas = self.leader._replica.parts, self.leader._replica.replicas
        return [digest((parts.position(), names)).hex(), replicas.rank, replicas.size]

    def value_of(self, name: str) -> Any:
        """Collective for an optimizer with `save_mean_residual`."""
        entry = self.entries[name]
        if (optimizer := self.optimizers.get(name)) is None:
            return entry.state_dict() if is_stateful(entry) else entry
        optimizer.release_consolidated_state()
        optimizer._checkpointer.is_for_checkpoints = True
        try:
            value = entry.state_dict()
        finally:
            optimizer._checkpointer.is_for_checkpoints = False
        optimizer._replica.expect_working()
        return value

    def nonfinite(self) -> dict[tuple[str, str], int]:
        """Counts the "NaNs" and the "infinities" of the weights and buffers that have any. A buffer
        may hold -inf, which masks scores."""
        found: dict[torch.Tensor, str] = {}
        for name, entry in self.entries.items():
            groups = getattr(entry, "param_groups", ())
            found.update((p, name) for group in groups for p in group["params"])
        found.update((p.tensor, p.name) for name in self.optimizers for p in self.trained(name))
        models = [each._training.rank_local.model for each in self.optimizers.values()]
        for model in dict.fromkeys([*models, *self.modules.values()]):
            found.update((t, name) for name, t in persistent_tensors(model).items())
        floats = (t for t in found if t.dtype in _FLOATS and not is_lazy(t) and not absence(t))
        plain = [(t, local(t).detach()) for t in floats]
        plain = [(t, x) for t, x in plain if type(x) is torch.Tensor and x.layout == torch.strided]
        sums = [x.sum(dtype=torch.float32).to(plain[0][1].device) for _, x in plain]
        counts: dict[tuple[str, str], int] = {}
        for (t, x), is_finite in zip(plain, torch.stack(sums).isfinite().tolist() if sums else ()):
            if not is_finite:
                is_infinite = x.isinf() if isinstance(t, torch.nn.Parameter) else x == torch.inf
                for kind, flags in ("NaNs", x.isnan()), ("infinities", is_infinite):
                    counts[found[t], kind] = counts.get((found[t], kind), 0) + int(flags.sum())
        return counts
