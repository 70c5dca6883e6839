# SPDX-License-Identifier: Apache-2.0
"""The objects that a script has named in its state, and how each kind gives and takes its value."""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from typing import Any

import torch

from .._comm.communicator import digest
from .._model.parameters import Parameter
from .._watch.audit import listed
from ..optimizer import SparseOptimizer


class State:
    """Validates the argument `state` of Checkpoints, and reads and restores its entries.

    Attributes:
        optimizers: scape's optimizers by name. The first one's ranks are those of the job.
    """

    def __init__(self, entries: Mapping[str, Any]) -> None:
        if not isinstance(entries, Mapping) or not all(isinstance(key, str) for key in entries):
            raise TypeError("scape: state must map names to objects, as in {'model': model, ...}")
        self.entries = dict(entries)
        for name, entry in entries.items():
            kinds = torch.Generator, torch.Tensor, MutableMapping
            if not (hasattr(entry, "load_state_dict") or isinstance(entry, kinds)):
                raise TypeError(
                    f"scape: state[{name!r}] is a {type(entry).__name__}, which cannot be restored "
                    "in place; put it into a dict, or give it state_dict() and load_state_dict()"
                )
        own = [(name, e) for name, e in entries.items() if isinstance(e, SparseOptimizer)]
        self.optimizers = dict(sorted(own, key=lambda pair: bool(pair[1]._training.leader)))
        if not own:
            raise TypeError("scape: state has none of scape's optimizers")
        self.leader = next(iter(self.optimizers.values()))
        self.device: torch.device = self.leader._training.device
        self.modules = {n: e for n, e in entries.items() if isinstance(e, torch.nn.Module)}
        followers = {other for _, optimizer in own for other in optimizer._followers}
        if not followers.issubset(self.optimizers.values()):
            raise ValueError("scape: state lacks an optimizer of also_steps")

    def trained(self, name: str) -> list[Parameter]:
        """Returns the parameters that an optimizer keeps equal on its replicas."""
        sets = self.optimizers[name]._replica.parameter_sets
        return [p for each in sets for p in each.parameters if not p.is_stand_in]

    def place(self) -> tuple[str, int, int]:
        """Returns an id of this rank's model partition, its replica's number, and their count."""
        replica = self.leader._replica
        names = [[name for name, _ in each.named_parameters()] for each in self.modules.values()]
        partition = digest((replica.parts.position(), names)).hex()
        return partition, replica.replicas.rank, replica.replicas.size

    def value_of(self, name: str) -> Any:
        """Collective for an optimizer with `save_mean_residual`."""
        entry = self.entries[name]
        if name in self.optimizers:
            entry.release_consolidated_state()
            value = entry.state_dict()
            entry._replica.expect_working()
            return value
        if hasattr(entry, "state_dict"):
            return entry.state_dict()
        return entry.get_state() if isinstance(entry, torch.Generator) else entry

    def expect_fit(self, values: Mapping[str, Any]) -> None:
        """Raises ValueError if a saved entry is missing, or has other tensors than its module."""
        if lacking := [name for name in self.entries if name not in values]:
            raise ValueError(f"the checkpoint has no {listed(lacking)}, only {listed([*values])}")
        for name, module in self.modules.items():
            here, there = module.state_dict(), values[name]
            if differing := sorted(here.keys() ^ there.keys()):
                raise ValueError(f"only one of '{name}' and its checkpoint has {listed(differing)}")
            for key, p in module.named_parameters():
                if key in there and there[key].shape != p.shape:
                    shapes = f"{tuple(there[key].shape)} and has shape {tuple(p.shape)}"
                    raise ValueError(f"'{key}' of '{name}' was saved with shape {shapes}")

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def restore(self, name: str, value: Any) -> None:
        """Collective for one of scape's optimizers."""
        entry = self.entries[name]
        if hasattr(entry, "load_state_dict"):
            entry.load_state_dict(value)
        elif isinstance(entry, torch.Generator):
            entry.set_state(value)
        elif isinstance(entry, torch.Tensor):
            entry.copy_(value)
        else:
            entry.clear()
            entry.update(value)
