# SPDX-License-Identifier: Apache-2.0
"""Reads what earlier releases wrote: the files of format 1, and those of the guide's script of
0.8.0, which are a DCP folder for each step, or one file "checkpoint.pt" for each site."""

import copy
import io
import os
import pickle
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp

from .._comm import plain
from .._torch import internals
from .state import State

_ONE_FILE = "checkpoint.pt"


def upgraded_header(header: dict[str, Any]) -> dict[str, Any]:
    """Adds what a rank's header of format 1 lacks. It does not tell the sizes of its shards, so
    these count as empty: a load then takes all ranks' files."""
    if header["format"] != 1 or "place" not in header:
        return header
    added: dict[str, Any] = {"generators": {}, "ties": {}, "configs": {}, "node": 1, "sites": 2}
    added["shards"] = [[*each[:3], [0]] for each in header["shards"]]
    added["shard_values"] = [each[3] for each in header["shards"]]
    return {**header, **added, "partitions": header["ranks"] // header["place"][2]}


def entry_of_format_1(
    header: dict[str, Any],
    name: str | None,
    stored: Callable[[int], torch.Tensor],
    shard: Callable[[int], Any],
    device: torch.device | None,
) -> Any:
    """Decodes a tree of plain.py. Equal tensors were stored once, so a script gets copies."""

    class Decoder(plain.Decoder):
        decode_shard = staticmethod(shard)

        def decode_tensor(self, i: int, was_on_gpu: bool = False) -> Any:
            if device is None or name in header["optimizers"]:
                return stored(i)
            stays = was_on_gpu and name not in header["modules"]
            return stored(i).to(device if stays else "cpu", copy=True)

    if name is None:
        return [*map(stored, header["shard_values"])]
    return Decoder(()).decode(header["state"][name])


class _MetadataUnpickler(pickle.Unpickler):
    """Accepts only what DCP's metadata consist of."""

    def find_class(self, module: str, name: str) -> Any:
        if module == "torch" and isinstance(vars(torch).get(name), torch.dtype):
            return vars(torch)[name]
        if name in internals.DCP_METADATA_NAMES.get(module, ()):
            return super().find_class(module, name)
        raise pickle.UnpicklingError(f"{module}.{name} is no part of a checkpoint's metadata")


class _Reader(dcp.FileSystemReader):  # type: ignore[misc]
    def read_metadata(self, *_: Any, **__: Any) -> Any:
        return _MetadataUnpickler(io.BytesIO(Path(self.path, ".metadata").read_bytes())).load()


class _Planner(dcp.DefaultLoadPlanner):  # type: ignore[misc]
    def load_bytes(self, item: Any, value: io.BytesIO) -> None:
        """Lets the inherited method see only bytes that torch accepts with weights_only."""
        torch.load(value, weights_only=True)
        value.seek(0)
        super().load_bytes(item, value)


def newest_of_guide(folder: Path, last: int | None) -> tuple[int, str] | None:
    """Returns the step and the name of the newest such checkpoint up to step `last`."""
    names = os.listdir(folder) if folder.exists() else []
    numbered = (name for name in names if name.isascii() and name.isdigit())
    found = [(int(name), name) for name in numbered if (folder / name / ".metadata").exists()]
    if _ONE_FILE in names:
        found.append((_read_file(folder)["step"], _ONE_FILE))
    return max((each for each in found if last is None or each[0] <= last), default=None)


def values_of_guide(folder: Path, name: str, state: State) -> dict[str, Any]:
    """Returns what the entries of `state` load. It does not communicate."""
    if name == _ONE_FILE:
        return _read_file(folder)
    values = {entry: copy.deepcopy(state.value_of(entry)) for entry in state.entries}
    reader = _Reader(folder / name)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "torch.distributed is disabled")
            dcp.load(values, storage_reader=reader, planner=_Planner(), no_dist=True)
    except dcp.CheckpointException as error:
        cause, _ = error.failures[0]
        raise ValueError(f"cannot read {folder / name}: {cause}") from cause
    return values


def _read_file(folder: Path) -> dict[str, Any]:
    return dict(torch.load(folder / _ONE_FILE, "cpu", weights_only=True, mmap=True))
