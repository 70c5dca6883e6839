# SPDX-License-Identifier: Apache-2.0
"""Lets torch.distributed.checkpoint load a state whose sizes or format differ from the optimizer's.

It loads in place, into the tensors of `state_dict()`, and refuses other lengths and keys. Only the
planner sees what was saved. Programs call `load` without a planner, so the default one has to fit
scape's entries to the file.

With another number of replicas a rank needs ranges of several ranks' entries, and only their
headers tell which. So the reader leaves these entries in their files, for load_state_dict to read.
"""

import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.distributed.checkpoint import FileSystemReader, LoadPlan, Metadata
from torch.distributed.checkpoint.metadata import MetadataIndex

from .._torch.patches import Patch, wrap
from . import migrations
from .async_save import extend_async_save
from .format import KEY, has_failed, rank_of
from .replica_keys import all_replicas, ranks_to_load, replicas_in
from .stored import Read, Stored, stored_tensor

_MOST_OPEN_FILES = 256

# Maps an entry's checkpoint key to its location in a state_dict: (containing dict, key in it).
Places = dict[str, tuple[dict[Any, Any], str]]


class Template(dict[str, Any]):
    """A load target that stays empty until the checkpoint's metadata is known. The callback
    `entries` then gets the keys saved under this dict's path, and returns the entries to load.
    """

    def __init__(self, entries: Callable[[set[str]], Mapping[str, Any]]) -> None:
        super().__init__()
        self.entries = entries


def extend_default_planner() -> None:
    """Wraps the default planner and reader and async_save, once. Only scape's states and groups
    are affected."""
    wrap(Patch.PLANNER, _set_up_planner)
    wrap(Patch.READER, _read_data)
    extend_async_save()


def _set_up_planner(
    set_up: Any, self: Any, state_dict: Any, metadata: Any = None, *args: Any, **kwargs: Any
) -> None:
    if metadata is not None:
        all_ranks = getattr(self, "_scape_all_ranks", False)
        self._scape_places = fit_states(state_dict, metadata, all_ranks)
    set_up(self, state_dict, metadata, *args, **kwargs)


def _read_data(read: Any, self: FileSystemReader, plan: LoadPlan, planner: Any) -> Any:
    if places := getattr(planner, "_scape_places", None):
        planner._scape_places = {}
        stored = stored_entries(self, planner.metadata, [*places])
        for name, entry in stored.items():
            node, key = places[name]
            node[key] = entry
        plan = replace(plan, items=[i for i in plan.items if i.storage_index.fqn not in stored])
    return read(self, plan, planner)


def stored_entries(
    reader: FileSystemReader, metadata: Metadata, names: list[str]
) -> dict[str, Stored]:
    """Returns lazy readers for the checkpoint's byte tensors with these `names`. It omits tensors
    that the writer has transformed, for example by compression.
    """
    found = {name: (metadata.storage_data or {}).get(MetadataIndex(name, [0])) for name in names}
    infos = {k: v for k, v in found.items() if v and not getattr(v, "transform_descriptors", None)}
    paths = {info.relative_path for info in infos.values()}
    files = {path: _file(reader, path, len(paths) <= _MOST_OPEN_FILES) for path in paths}
    sizes = {name: metadata.state_dict_metadata[name].size[0] for name in infos}
    return {
        name: stored_tensor(files[info.relative_path], info.offset, info.length, sizes[name])
        for name, info in infos.items()
    }


def _file(reader: FileSystemReader, name: str, keep_open: bool) -> Read:
    """Returns a function that reads byte ranges of a checkpoint file. With `keep_open`, a local
    file stays open, so that it can be read even after the script deletes its folder.
    """
    path = reader.fs.concat_path(reader.path, name)
    if "://" in str(path) and hasattr(getattr(reader.fs, "fs", None), "cat_file"):
        store = reader.fs.fs  # use fsspec directly, since a stream would read megabytes ahead
        return lambda begin, end: store.cat_file(path, start=begin, end=end)
    opened = partial(reader.fs.create_stream, path, "rb")

    def read(begin: int, end: int) -> bytes:
        with opened() as stream:
            stream.seek(begin)
            return bytes(stream.read(end - begin))

    if keep_open and "://" not in str(path):
        stack = ExitStack()
        opened = partial(nullcontext, stack.enter_context(opened()))
        weakref.finalize(read, stack.close)
    return read


def fit_states(state_dict: dict[str, Any], metadata: Metadata, all_ranks: bool) -> Places:
    """Adapts scape's entries in `state_dict` to the keys and lengths in the checkpoint. This covers
    the saved ranks that this rank needs, or all of them with `all_ranks`. Returns the entries that
    should be read by range instead of whole.
    """
    saved, places = metadata.state_dict_metadata, {}
    for path, node in _dicts(state_dict, ""):
        if isinstance(node, Template) and not node:
            node.update(node.entries({key[len(path) :] for key in saved if key.startswith(path)}))
        if (parts := migrations.fit_template(node, path, saved)) is not None:
            places.update(_fit_parts(parts, f"{path}state.", "", saved, all_ranks))
        for key in [key for key in node if f".{path}{key}".endswith(f".{KEY}.ranks")]:
            # The key has a prefix where get_state_dict has flattened the state.
            places.update(_fit_parts(node, path, key.removesuffix("ranks"), saved, all_ranks))
    return places


def _dicts(tree: object, path: str) -> Iterator[tuple[str, dict[Any, Any]]]:
    """Yields (checkpoint key prefix, dict) for every dict nested in `tree`, parents first."""
    if isinstance(tree, dict):
        yield path, tree
    if isinstance(tree, (Mapping, list)):
        for key, child in tree.items() if isinstance(tree, Mapping) else enumerate(tree):
            if isinstance(child, (Mapping, list)):
                yield from _dicts(child, f"{path}{key}.")


def _fit_parts(
    node: dict[Any, Any], path: str, prefix: str, saved: Mapping[str, Any], all_ranks: bool
) -> Places:
    def parts(keys: Mapping[Any, Any], start: str) -> list[str]:
        names = (key[len(start) :] for key in keys if str(key).startswith(start))
        return [name for name in names if rank_of(name).isdigit()]

    own, there = parts(node, prefix), parts(saved, path + prefix)
    ranks = _saved_ranks(own, there, all_ranks)
    wanted = [name for name in there if rank_of(name) in ranks]
    if not wanted:
        return {}  # torch will report the missing key
    for name in set(own).difference(wanted):
        del node[prefix + name]
    counts = {replica.of for replica in replicas_in([*own, *wanted])}
    by_range = all_ranks or len(ranks) > 1 or len(counts) > 1
    for name in wanted:
        size = saved[path + prefix + name].size
        if by_range or name not in own or node[prefix + name].shape != size:
            # Unlike torch.empty, this never touches the pages, which may remain unused.
            node[prefix + name] = torch.from_numpy(np.empty(size, np.uint8))
    return {path + prefix + name: (node, prefix + name) for name in wanted if by_range}


def _saved_ranks(own: list[str], there: list[str], all_ranks: bool) -> set[str]:
    """Returns the saved ranks to load, given the state's keys (`own`) and the checkpoint's
    (`there`).
    """
    # After a failed step, load all parts, since any part that is omitted would count as lost.
    if has_failed(there):
        return set(map(rank_of, there))
    ranks = {
        rank
        for replica in replicas_in(own)
        for rank in (
            all_replicas(there, replica.part) if all_ranks else ranks_to_load(there, replica)
        )
    }
    return ranks or set(map(rank_of, there if all_ranks else own))
