# SPDX-License-Identifier: Apache-2.0
"""Lets torch.distributed.checkpoint load a state whose sizes or format differ from the optimizer's.

It loads in place, into the tensors of `state_dict()`, and refuses other lengths and keys. Only the
planner sees what was saved. Programs call `load` without a planner, so the default one has to fit
scape's entries to the file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache, wraps
from typing import Any

import torch
from torch.distributed.checkpoint import DefaultLoadPlanner, Metadata

from .format import KEY, find_parts, rank_of
from .replica_keys import all_replicas, ranks_to_load, replicas_in


class Template(dict[str, Any]):
    """A state to load into that stays empty until the checkpoint is known. `entries` gets the keys
    that were saved in its place, and returns the entries to load."""

    def __init__(self, entries: Callable[[set[str]], Mapping[str, Any]]) -> None:
        super().__init__()
        self.entries = entries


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
            fit_states(state_dict, metadata, all_ranks=False)
        original(self, state_dict, metadata, *args, **kwargs)

    DefaultLoadPlanner.set_up_planner = set_up_planner


def fit_states(state_dict: dict[str, Any], metadata: Metadata, all_ranks: bool) -> None:
    """Gives scape's entries the saved keys and lengths, of the ranks that they need or of all."""
    saved = metadata.state_dict_metadata
    for path, node in _dicts(state_dict, ""):
        if isinstance(node, Template) and not node:
            node.update(node.entries({key[len(path) :] for key in saved if key.startswith(path)}))
        if f"{path}state.ranks" in saved and isinstance(node.get("state"), dict):
            _fit_release_0_2(node, path, saved, all_ranks)
        for key in [key for key in node if f".{path}{key}".endswith(f".{KEY}.ranks")]:
            # The key has a prefix where get_state_dict has flattened the state.
            _fit_parts(node, path, key.removesuffix("ranks"), saved, all_ranks)


def _dicts(tree: object, path: str) -> Iterator[tuple[str, dict[Any, Any]]]:
    """Parents first, each with the prefix of its keys in the checkpoint."""
    if isinstance(tree, dict):
        yield path, tree
    if isinstance(tree, (Mapping, list)):
        for key, child in tree.items() if isinstance(tree, Mapping) else enumerate(tree):
            if isinstance(child, (Mapping, list)):
                yield from _dicts(child, f"{path}{key}.")


def _fit_parts(
    node: dict[Any, Any], path: str, prefix: str, saved: Mapping[str, Any], all_ranks: bool
) -> None:
    def parts(keys: Mapping[Any, Any], start: str) -> list[str]:
        names = (key[len(start) :] for key in keys if str(key).startswith(start))
        return [name for name in names if rank_of(name).isdigit()]

    own, there = parts(node, prefix), parts(saved, path + prefix)
    ranks = _saved_ranks(own, there, all_ranks)
    wanted = [name for name in there if rank_of(name) in ranks]
    if not wanted:
        return  # torch names the missing key
    for name in set(own).difference(wanted):
        del node[prefix + name]
    for name in wanted:
        size = saved[path + prefix + name].size
        if name not in own or node[prefix + name].shape != size:
            node[prefix + name] = torch.empty(size, dtype=torch.uint8, device="cpu")


def _saved_ranks(own: list[str], there: list[str], all_ranks: bool) -> set[str]:
    """Those to load, from the keys of a state's parts and of the checkpoint's."""
    ranks = {
        rank
        for replica in replicas_in(own)
        for rank in (
            all_replicas(there, replica.part) if all_ranks else ranks_to_load(there, replica)
        )
    }
    return ranks or set(map(rank_of, there if all_ranks else own))


def _fit_release_0_2(
    optimizer: dict[str, Any], path: str, saved: Mapping[str, Any], all_ranks: bool
) -> None:
    parts = find_parts(optimizer["state"])
    if parts is None:
        return
    optimizer["state"] = {**parts, "ranks": int(parts["ranks"])}
    _fit_parts(optimizer["state"], f"{path}state.", "", saved, all_ranks)
    for g, group in enumerate(optimizer["param_groups"]):
        for option in ("betas", "eps"):
            if f"{path}param_groups.{g}.{option}" not in saved:
                group.pop(option, None)
