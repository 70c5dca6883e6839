# SPDX-License-Identifier: Apache-2.0
"""Validates the arguments of the optimizer's constructor."""

from __future__ import annotations

import math
from numbers import Integral, Real
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from .groups import check_density

MOST_BUCKETS = 1024


def check_arguments(options: dict[str, Any], model: torch.nn.Module | None) -> None:
    """Raises TypeError or ValueError, on this rank only."""
    density, lag, block_length = options["density"], options["lag"], options["block_length"]
    check_density(density)
    for name in ("ramp_steps", "lag"):
        if not isinstance(options[name], Integral):
            raise TypeError(f"{name} is {options[name]}, expected a whole number")
    if isinstance(power := options["ramp_power"], bool) or not isinstance(power, Real):
        raise TypeError(f"ramp_power is {power!r}, expected a number")
    if not 0 < float(power) < math.inf:
        raise ValueError(f"ramp_power is {power}, expected a positive number")
    if lag < 0:
        raise ValueError(f"lag is {lag}, expected 0 or more")
    if not isinstance(block_length, Integral) or block_length not in (1, 8, 16):
        raise ValueError(f"block_length is {block_length!r}, expected 1, 8 or 16")
    if isinstance(model, DistributedDataParallel):
        raise ValueError("model is a DistributedDataParallel; hand over its module, and remove DDP")


def check_delay(delay: object, start: object, lag: int) -> None:
    """Raises like check_arguments."""
    if not isinstance(delay, Integral) or isinstance(delay, bool):
        raise TypeError(f"delay is {delay!r}, expected 0 or 1")
    if int(delay) not in (0, 1):
        raise ValueError(f"delay is {delay}, expected 0 or 1")
    if delay and lag != 1:
        raise ValueError(f"delay sends the mask with the changes, so lag must be 1, not {lag}")
    if start is None:
        return
    if not isinstance(start, Integral) or isinstance(start, bool):
        raise TypeError(f"delay_start is {start!r}, expected a whole number or None")
    if int(start) < 0:
        raise ValueError(f"delay_start is {start}, expected 0 or more")
    if not delay:
        raise ValueError("delay_start needs delay=1")


def check_divide_factor(factor: object) -> None:
    if factor is None:
        return
    if isinstance(factor, bool) or not isinstance(factor, Real):
        raise TypeError(f"gradient_divide_factor is {factor!r}, expected a number or None")
    if not 1e-20 < float(factor) < 1e20:  # float32 must hold its product with a loss scale
        raise ValueError(f"gradient_divide_factor is {factor}, expected a positive number")


def engine_buckets(
    buckets: int | None, overlap_backward: bool, options: dict[str, Any], always: bool
) -> int | None:
    """Returns 0 where no buckets are used, and else `buckets`. They are `always` used for a
    trainer's own gradient buffer. Raises like check_arguments."""
    if not isinstance(overlap_backward, bool):
        raise TypeError(f"overlap_backward is {overlap_backward!r}, expected True or False")
    if (dtype := options["residual_dtype"]) not in ("float32", "bfloat16"):
        raise ValueError(f"residual_dtype is {dtype!r}, expected 'float32' or 'bfloat16'")
    if buckets is not None:
        if isinstance(buckets, bool) or not isinstance(buckets, Integral):
            raise TypeError(f"buckets is {buckets!r}, expected a whole number or None")
        if not 0 < buckets <= MOST_BUCKETS:
            raise ValueError(f"buckets is {buckets}, expected 1 to {MOST_BUCKETS}")
    if not (overlap_backward or always) and dtype == "float32":
        if buckets is not None:
            raise ValueError("buckets needs overlap_backward=True or residual_dtype='bfloat16'")
        return 0
    if options["lag"] == 0:
        option = "this trainer" if always else "residual_dtype='bfloat16'"
        option = "overlap_backward" if overlap_backward else option
        raise ValueError(f"{option} needs the mask before the gradients, so lag must be 1 or more")
    return None if buckets is None else int(buckets)
