# SPDX-License-Identifier: Apache-2.0
"""Gives one interface to the random generators of torch, NumPy and Python."""

import random
from typing import Any

import numpy as np
import torch

_KINDS = torch.Generator, random.Random, np.random.RandomState, np.random.Generator


def is_generator(value: object) -> bool:
    """The modules `random` and `numpy.random` stand for their global generators."""
    return isinstance(value, _KINDS) or value is random or value is np.random


def state_of(generator: Any) -> Any:
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    return generator.getstate() if hasattr(generator, "getstate") else generator.get_state()


def with_state(generator: Any, state: Any) -> Any:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    else:
        (generator.setstate if hasattr(generator, "setstate") else generator.set_state)(state)
    return generator


def kind_of(generator: Any) -> str:
    if isinstance(generator, np.random.Generator):
        return type(generator.bit_generator).__name__
    if isinstance(generator, torch.Generator):
        return str(generator.device.type)
    return "Random" if hasattr(generator, "getstate") else "RandomState"


def seeded(kind: str, seed: int = 0) -> Any:
    """Returns a new generator of a kind that kind_of() has named."""
    if kind in ("MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64"):
        return np.random.Generator(getattr(np.random, kind)(seed))
    if kind == "RandomState":
        return np.random.RandomState(seed % 2**32)
    return random.Random(seed) if kind == "Random" else torch.Generator(kind).manual_seed(seed)
