# SPDX-License-Identifier: Apache-2.0
"""Saves the rank-local tensors of models without an optimizer, such as MoCo's key encoder, beside a
consolidated state.

Each rank writes one file into the checkpoint's folder, with the bytes of `_state.local.encode`.
"""

from pathlib import Path

import torch
import torch.distributed as dist

from ..._frameworks import LocalState, encode, warn_of_rank_0


def _file(folder: str | Path) -> Path:
    return Path(folder, f"rank_local_{dist.get_rank()}_of_{dist.get_world_size()}.pt")


def save(tensors: dict[str, torch.Tensor], folder: str | Path) -> None:
    if tensors:
        torch.save(encode(tensors, {}), _file(folder))


def load(tensors: dict[str, torch.Tensor], folder: str | Path) -> None:
    missing = set(tensors)
    if tensors and _file(folder).is_file():
        saved = LocalState(torch.load(_file(folder), map_location="cpu", weights_only=True))
        saved.restore_values(tensors)
        missing -= saved.values.keys()
    warn_of_rank_0(sorted(missing), _file(folder).name)
