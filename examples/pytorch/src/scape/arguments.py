# SPDX-License-Identifier: Apache-2.0
"""Validates the arguments of the optimizer's constructor."""

from __future__ import annotations

from numbers import Integral
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from .groups import check_density


def check_arguments(options: dict[str, Any], model: torch.nn.Module | None) -> None:
    """Raises TypeError or ValueError, on this rank only."""
    density, lag, block_length = options["density"], options["lag"], options["block_length"]
    check_density(density)
    for name in ("ramp_steps", "lag"):
        if not isinstance(options[name], Integral):
            raise TypeError(f"{name} is {options[name]}, expected a whole number")
    if lag < 0:
        raise ValueError(f"lag is {lag}, expected 0 or more")
    if not isinstance(block_length, Integral) or block_length not in (1, 8, 16):
        raise ValueError(f"block_length is {block_length!r}, expected 1, 8 or 16")
    if isinstance(model, DistributedDataParallel):
        raise ValueError("model is a DistributedDataParallel; hand over its module, and remove DDP")
