# SPDX-License-Identifier: Apache-2.0
"""What is left of the state conversion of 0.4.

The names that need its private bindings, `_core.parse_state` and `_core.compose_state`, import and
raise when they are called.
"""

from __future__ import annotations

from typing import NamedTuple, NoReturn

import numpy as np

from .._state.record import RESIDUAL, SHARDED


class Run(NamedTuple):
    """Elements `start` to `stop` of a tensor's memory, which are in an array from `at` on."""

    start: int
    stop: int
    at: int


def zeros(name: str, length: int) -> np.ndarray:
    """Of the dtype that a saved state's section of this name has."""
    return np.zeros(length, np.float32 if name == RESIDUAL else SHARDED.get(name, np.uint8))


def _retired(name: str) -> type:
    def refuse(*_: object, **__: object) -> NoReturn:
        raise NotImplementedError(
            f"scape: {name} was internal, and is gone; load_state_dict() converts a state"
        )

    return type(name, (), {"__new__": refuse})


Conversion = _retired("Conversion")
EngineState = _retired("EngineState")
compose = _retired("compose")
