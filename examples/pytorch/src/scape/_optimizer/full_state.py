# SPDX-License-Identifier: Apache-2.0
"""Makes torch's get_state_dict(full_state_dict=True) return the state of all ranks, and lets
set_state_dict load it."""

from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from .._comm.collectives import first_object
from .._torch.patches import Patch, wrap
from .checkpointer import Checkpointer


def extend_full_state_dict() -> None:
    wrap(Patch.FULL_STATE, _get_full_state)
    wrap(Patch.SET_STATE, _set_full_state)


def _get_full_state(get: Any, model: Any, optimizers: Any, info: Any) -> Any:
    with ExitStack() as stack:
        for optimizer in optimizers if info.full_state_dict and info.handle_optim else ():
            if isinstance(own := getattr(optimizer, "_checkpointer", None), Checkpointer):
                stack.enter_context(own.whole_for_a_while(on_all=not info.cpu_offload))
        return get(model, optimizers, info)


def _set_full_state(load: Any, model: Any, optimizers: Any, state: Any, info: Any) -> None:
    """torch would mix a full state with this rank's present one, and scape reshards it itself."""
    is_full = info.full_state_dict and info.handle_optim
    own = [each for each in optimizers if is_full and hasattr(each, "_checkpointer")]
    if own:
        whole = first_object(None, state) if info.broadcast_from_rank0 else state
        load(model, own, whole, replace(info, full_state_dict=False, broadcast_from_rank0=False))
    load(model, [each for each in optimizers if each not in own], state, info)
