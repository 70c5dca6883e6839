# SPDX-License-Identifier: Apache-2.0
"""Internals of earlier releases that nothing has replaced one for one.

Constants and types keep their values. Classes and functions import, and raise when they are called.
"""

from __future__ import annotations

from typing import NoReturn


def _retired(name: str, instead: str) -> type:
    def refuse(*_: object, **__: object) -> NoReturn:
        raise NotImplementedError(f"scape: {name} was internal, and is gone; {instead}")

    return type(name, (), {"__new__": refuse})


check_options = _retired("check_options", "the optimizer checks its groups itself")
FlatParameters = _retired("FlatParameters", "the optimizer works on the model's own tensors")
mean_gradient_norm = _retired("mean_gradient_norm", "use the optimizer's gradient_norm()")
