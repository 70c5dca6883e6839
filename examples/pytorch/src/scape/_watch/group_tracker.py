# SPDX-License-Identifier: Apache-2.0
"""Follows changes to the lists of parameters in an optimizer's `param_groups`."""

from collections.abc import Sequence
from typing import Any

import torch

from .._model.parallel import describe, split_ranks
from .._model.parameters import Parameter

Groups = Sequence[dict[str, Any]]


def _kind(tensor: torch.Tensor) -> tuple[object, ...]:
    return tensor.dtype, tensor.device, describe(tensor), split_ranks(tensor)


class GroupTracker:
    """Remembers which parameters `param_groups` lists, in order to detect a script's changes."""

    def __init__(
        self, groups: Groups, synced: Sequence[Parameter], local: Sequence[Parameter]
    ) -> None:
        """`local` are the rank-local parameters."""
        self._synced, self._parameters = synced, [*synced, *local]
        self._remember(groups)

    def new_tensors(self) -> list[torch.Tensor]:
        """Returns the listed parameters that need a gradient by now, but are not trained yet."""
        return [p for p in self._untrained if p.requires_grad]

    def follow(self, groups: Groups) -> str | None:
        """Adopts changes to `groups`, and returns None on success.

        A parameter may be added, move between groups, be removed, or be replaced by a tensor of
        the same shape, dtype, device and sharding. For any other replacement, this method changes
        nothing and returns a description of that tensor.
        """
        if [[*map(id, group["params"])] for group in groups] == self._ids:
            return None
        synced = {p.tensor: p for p in self._synced}
        group_of = {p: g for g, group in enumerate(groups) for p in group["params"]}
        known, replacements = {*(p.tensor for p in self._parameters), *self._untrained}, []
        for g, group in enumerate(groups):
            before = self._lists[g] if g < len(self._lists) else []
            for i, new in enumerate(group["params"]):
                if new in known or not new.requires_grad:
                    continue
                old = before[i] if i < len(before) else None
                if old is None or old not in synced or old in group_of:
                    continue
                if _kind(old) != _kind(new):
                    return f"the replacement of parameter '{synced[old].name}'"
                replacements.append((synced[old], new))
                known.add(new)
        for p, new in replacements:
            p.tensor = new
        for p in self._parameters:
            p.listed = p.tensor in group_of
            p.group = group_of.get(p.tensor, min(p.group, len(groups) - 1))
        self._remember(groups)
        return None

    def _remember(self, groups: Groups) -> None:
        self._lists = [list(group["params"]) for group in groups]
        self._ids = [[*map(id, tensors)] for tensors in self._lists]
        trained = {p.tensor for p in self._parameters}
        self._untrained = [p for tensors in self._lists for p in tensors if p not in trained]
