# SPDX-License-Identifier: Apache-2.0
"""Internals of earlier releases that nothing has replaced one for one.

Constants and types keep their values. Classes and functions import, and raise when they are called.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn

import numpy as np


def _retired(name: str, instead: str) -> type:
    def refuse(*_: object, **__: object) -> NoReturn:
        raise NotImplementedError(f"scape: {name} was internal, and is gone; {instead}")

    return type(name, (), {"__new__": refuse})


NODE_ALIGNMENT, SLICE_ALIGNMENT = 128, 64
FlatGradient = _retired("FlatGradient", "the optimizer reads the model's own gradients")
Node = _retired("Node", "pass ranks_per_node to the optimizer")
SlicedNode = _retired("SlicedNode", "pass ranks_per_node to the optimizer")
Slices = _retired("Slices", "pass ranks_per_node to the optimizer")

check_options = _retired("check_options", "the optimizer checks its groups itself")
FlatParameters = _retired("FlatParameters", "the optimizer works on the model's own tensors")
mean_gradient_norm = _retired("mean_gradient_norm", "use the optimizer's gradient_norm()")

_LOAD = "load_state_dict() converts a state"
Conversion, Transfer = _retired("Conversion", _LOAD), _retired("Transfer", _LOAD)
EngineState, Run = _retired("EngineState", _LOAD), _retired("Run", _LOAD)
compose, zeros = _retired("compose", _LOAD), _retired("zeros", _LOAD)
gather_objects = _retired("gather_objects", "use torch.distributed.all_gather_object")
Receiver = Callable[[np.ndarray], None]
