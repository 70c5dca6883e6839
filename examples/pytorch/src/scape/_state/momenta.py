# SPDX-License-Identifier: Apache-2.0
"""Saves and reads Muon's momenta, which differ between the ranks.

A rank's entry has their float32 elements, back to back. Its notes list their names and lengths, and
have the entry's CRC-32.
"""

import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from .._step.muon import Momenta
from .stored import Entry, in_memory

MOMENTA = "-momenta"


def pack_momenta(momenta: Momenta) -> tuple[torch.Tensor, dict[str, Any]]:
    """Returns a rank's entry and notes."""
    lengths = {name: momentum.numel() for name, momentum in momenta.items()}
    flat = torch.empty(sum(lengths.values()), dtype=torch.float32, device="cpu")
    for part, momentum in zip(flat.split([*lengths.values()]), momenta.values()):
        part.copy_(momentum.flatten())
    entry = flat.view(torch.uint8)
    return entry, {"momenta": {"lengths": lengths, "crc": zlib.crc32(entry.numpy())}}


def mean_momenta(saved: Iterable[tuple[Entry | None, Mapping[str, Any]]]) -> Momenta:
    """Returns the mean of each matrix's momenta in the saved ranks' entries, which come with their
    notes. Raises ValueError if one is corrupt."""
    sums, counts = Momenta(), defaultdict[str, int](int)
    for entry, notes in saved:
        if entry is None:
            continue
        lengths, data = notes["momenta"]["lengths"], in_memory(entry).cpu().clone()
        if zlib.crc32(data.numpy()) != notes["momenta"]["crc"]:
            raise ValueError("the state's momenta of Muon are corrupt")
        for name, part in zip(lengths, data.view(torch.float32).split([*lengths.values()])):
            sums[name] = sums[name].add_(part) if name in sums else part
            counts[name] += 1
    return {name: total.div_(counts[name]) for name, total in sums.items()}
