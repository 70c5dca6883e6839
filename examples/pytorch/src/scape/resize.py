# SPDX-License-Identifier: Apache-2.0
"""Lets torch.distributed.checkpoint load a state whose shards differ from the optimizer's.

It loads in place, into the tensors of `state_dict()`, and refuses another length. A rank's state
is as long as its shard makes it, and only the planner sees the saved length. Programs call
`load` without a planner, so the default one has to resize these tensors.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache, wraps
from typing import Any

import torch
from torch.distributed.checkpoint import DefaultLoadPlanner, Metadata, TensorStorageMetadata


@cache
def extend_default_planner() -> None:
    """Wraps DefaultLoadPlanner.set_up_planner, once. Only scape's states are affected."""
    original = DefaultLoadPlanner.set_up_planner

    @wraps(original)
    def set_up_planner(
        self: DefaultLoadPlanner,
        state_dict: dict[str, Any],
        metadata: Metadata | None = None,
        *args: object,
        **kwargs: object,
    ) -> None:
        if metadata is not None:
            _resize_states(state_dict, metadata, ())
        original(self, state_dict, metadata, *args, **kwargs)

    DefaultLoadPlanner.set_up_planner = set_up_planner


def _resize_states(tree: object, metadata: Metadata, path: tuple[str, ...]) -> None:
    if isinstance(tree, dict) and path[-1:] == ("state",) and "ranks" in tree:
        for rank, part in tree.items():
            saved = metadata.state_dict_metadata.get(".".join((*path, str(rank))))
            ours = str(rank).isdigit() and torch.is_tensor(part) and part.dtype == torch.uint8
            if ours and isinstance(saved, TensorStorageMetadata) and saved.size != part.shape:
                tree[rank] = part.new_empty(saved.size)
    elif isinstance(tree, (Mapping, list)):
        for key, child in tree.items() if isinstance(tree, Mapping) else enumerate(tree):
            _resize_states(child, metadata, (*path, str(key)))
