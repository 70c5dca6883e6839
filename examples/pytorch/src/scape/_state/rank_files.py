# SPDX-License-Identifier: Apache-2.0
"""Reads an optimizer's state from one file per rank, as the frameworks wrote it up to 0.9.0.

In place of the state, the framework's file has an index: a state_dict without parts, and with

    "scape_files": {"folder": where it was saved, "stem": ..., "ranks": ...,
                    "save": a random id, "rank_local": whether a rank has tensors of its own}

The file "<stem>.rank-<r>-of-<ranks>" is torch.save of {"save": that id, "parts": rank r's parts}.
format.py has the format of the parts. After a regroup or on a standalone group, r is the rank in
the optimizer's group, and the file also stores it as "rank".
"""

import os
import posixpath
import re
from collections.abc import Mapping
from typing import Any, Self

import fsspec
import torch
import torch.distributed as dist

from .._comm.consistency import expect_agreement
from .._comm.error_text import without_prefix
from .format import KEY, Parts
from .stored import read_saved

INDEX = "scape_files"
Location = str | os.PathLike[str]  # a path, or a URL of fsspec's


def is_url(location: Location) -> bool:
    return "://" in str(location)


class Folder:
    """A folder on a disk or in an object store."""

    def __init__(self, location: Location) -> None:
        self.location = str(location)
        if is_url(location):
            self.fs, self._root = fsspec.core.url_to_fs(self.location)
        else:
            self.location = os.path.abspath(os.path.expanduser(location))
            self.fs, self._root = fsspec.filesystem("file"), self.location

    @classmethod
    def of(cls, file: Location) -> tuple[Self, str]:
        """Returns a file's folder and its name."""
        folder, name = (posixpath if is_url(file) else os.path).split(str(file))
        return cls(folder), name

    def path(self, name: str) -> str:
        return posixpath.join(self._root, name)

    def has(self, name: str) -> bool:
        self.fs.invalidate_cache()  # other ranks may have written to the folder
        return bool(self.fs.isfile(self.path(name)))

    def rank_files(self, stem_pattern: str) -> dict[str, str]:
        """Returns the names of the rank files whose stem matches, each with its stem."""
        self.fs.invalidate_cache()
        try:
            names = map(posixpath.basename, self.fs.ls(self._root, detail=False))
        except OSError:
            return {}
        matches = (re.fullmatch(rf"({stem_pattern})\.rank-\d+-of-\d+", name) for name in names)
        return {match[0]: match[1] for match in matches if match}

    def read(self, name: str) -> Any:
        if not is_url(self.location):  # with mmap, the ranks of a machine share the pages
            return torch.load(self.path(name), map_location="cpu", weights_only=True, mmap=True)
        with self.fs.open(self.path(name), "rb") as file:
            return torch.load(file, map_location="cpu", weights_only=True)

    def read_lazily(self, name: str) -> Any:
        """Like read(), but tensors of bytes stay in the file until ranges of them are asked for."""
        path = self.path(name)
        return read_saved(lambda a, b: self.fs.cat_file(path, start=a, end=b), self.fs.size(path))


def file_name(stem: str, rank: int, ranks: int) -> str:
    return f"{stem}.rank-{rank}-of-{ranks}"


def is_index(state_dict: object) -> bool:
    return isinstance(state_dict, Mapping) and INDEX in state_dict


def located(state_dict: Any, file: Location) -> Any:
    """Points an index that was read from `file` to the folder that has its rank files. It looks
    next to `file`, then next to the target if `file` is a symlink, and then in the folder where
    they were saved. Any other state_dict is returned unchanged.
    """
    if not is_index(state_dict):
        return state_dict
    files = state_dict[INDEX]
    places = [file] if is_url(file) else [file, os.path.realpath(file)]
    folders = [*(Folder.of(place)[0].location for place in places), files["folder"]]
    found = (folder for folder in folders if _has_files(folder, files["stem"]))
    return {**state_dict, INDEX: {**files, "folder": next(found, folders[0])}}


def _has_files(location: str, stem: str) -> bool:
    try:
        return bool(Folder(location).rank_files(re.escape(stem)))
    except Exception:  # for example, an object store that this job cannot access
        return False


def load(
    optimizer: torch.optim.Optimizer, index: Mapping[str, Any], group: dist.ProcessGroup | None
) -> None:
    """Collective. Loads the optimizer from the rank files of `index`. A rank opens the other ranks'
    files only if its own does not suffice, and then reads only the ranges that it needs.
    """
    ranks, reason = index[INDEX]["ranks"], ""
    if ranks == dist.get_world_size(group):
        own = _read(index, dist.get_rank(group), group)
        try:
            optimizer.load_state_dict(own)
            return
        except ValueError as error:  # raised on all ranks before any change, so a retry is safe
            reason = f". The ranks' own files did not suffice: {without_prefix(error)}"
    optimizer.load_state_dict(_read(index, None, group, reason))


def with_rank_local(state_dict: Any) -> Any:
    """Collective. Resolves an index to a state_dict with this rank's rank-local tensors, or to {}
    if none were saved for this world size. Any other state_dict is returned unchanged.
    """
    if not is_index(state_dict):
        return state_dict
    files = state_dict[INDEX]
    if files["rank_local"] and files["ranks"] == dist.get_world_size():
        return _read(state_dict, dist.get_rank(), None)
    return {}


def _read(
    index: Mapping[str, Any], own: int | None, group: dist.ProcessGroup | None, note: str = ""
) -> dict[str, Any]:
    """Collective. Returns a state_dict with the parts of rank `own`. If `own` is None, it has lazy
    readers for the parts of all ranks. If any rank fails, all raise ValueError.
    """
    parts: Parts = {}
    error = None
    try:
        for rank in range(index[INDEX]["ranks"]) if own is None else [own]:
            parts.update(_read_parts(index[INDEX], rank, lazily=own is None))
    except Exception as e:  # any error must be reported to the other ranks
        error = ValueError(f"{e}{note}")
    expect_agreement([group], {"the checkpoint's id": index[INDEX]["save"]}, error)
    state = {**index["state"], min(index["state"]): {KEY: parts}}
    return {"state": state, "param_groups": index["param_groups"]}


def _read_parts(files: Mapping[str, Any], rank: int, lazily: bool) -> Parts:
    folder, name = Folder(files["folder"]), file_name(files["stem"], rank, files["ranks"])
    path = folder.path(name)
    if not folder.has(name):
        raise ValueError(
            f"{path} is missing. Each rank saved its part of the optimizer's state in such a file; "
            "copy them with the checkpoint, or save with consolidate_checkpoints=True"
        )
    try:
        content = folder.read_lazily(name) if lazily else folder.read(name)
        save, parts = content["save"], dict(content["parts"])
    except Exception as error:
        raise ValueError(f"{path} is corrupt or cannot be read ({error})") from error
    if save != files["save"]:
        raise ValueError(
            f"{path} is of another checkpoint than the files beside it; a save was interrupted, "
            "or files of two checkpoints were mixed"
        )
    if content.get("rank", rank if str(rank) in parts else None) != rank:
        raise ValueError(f"{path} has the state of another rank than its name says")
    return parts
