# SPDX-License-Identifier: Apache-2.0
"""The table of all that scape replaces in torch, for want of a public hook.

A module installs a patch when a feature first needs it, and supplies the behaviour. A missing
target causes a warning. tests/pytorch/test_patches.py has a case for each row.
"""

import functools
import pkgutil
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum
from typing import Any

import torch
from torch._dynamo.eval_frame import skip_code


class Patch(Enum):
    """Each row has the target, relative to `torch`, and what scape cannot do without it."""

    # Used by _watch/local_clipping.py. clip_grad_norm_ calls this function, so the patch works no
    # matter how a script has imported clip_grad_norm_.
    CLIP = "nn.utils.clip_grad._clip_grads_with_norm_", "refuse a rank's own clipping"
    # Used by _watch/torch_guards.py. _step/norm_reads.py uses MODULE_ZERO_GRAD too.
    RUN_BACKWARD = "autograd._engine_run_backward", "notice at once that a backward pass has failed"
    MODULE_ZERO_GRAD = "nn.Module.zero_grad", "refuse to drop sent gradients"
    REGISTER_HOOK = "Tensor.register_post_accumulate_grad_hook", "run a script's hooks first"
    GRAD = "Tensor.grad", "refuse to read or replace sent gradients"
    # Used by _watch/reentrant.py.
    FUNCTION_NODE = "autograd.function.BackwardCFunction.__init__", "foresee reentrant checkpoints"
    # Used by _torch/dynamo.py.
    COMPILE = "_dynamo.output_graph.OutputGraph.call_user_compiler", "overlap with a compiled model"
    # Used by _step/delay.py. destroy_process_group calls this method first, so the patch works no
    # matter how a script has imported destroy_process_group.
    SHUTDOWN = "distributed.ProcessGroup.shutdown", "finish a delayed step before its groups end"
    # Used by _comm/script_collectives.py, which also wraps ProcessGroup's other collectives.
    COLLECTIVES = "distributed.ProcessGroup.allreduce", "abort NCCL safely in a script's collective"
    # Used by _comm/host/listeners.py, in the versions of torch that can split gloo's groups.
    SPLIT = "distributed.ProcessGroup.split_group", "reopen gloo's ports for a split"
    # Used by _state/dcp.py.
    PLANNER = "distributed.checkpoint.DefaultLoadPlanner.set_up_planner", "reshard in dcp.load"
    READER = "distributed.checkpoint.FileSystemReader.read_data", "read only its part of a state"
    # Used by _state/lone_saves.py.
    SAVE = "save", "refuse a save of one rank's state before the file is overwritten"
    # Used by _optimizer/full_state.py.
    FULL_STATE = "distributed.checkpoint.state_dict._get_optim_state_dict", "gather a full state"
    SET_STATE = "distributed.checkpoint.state_dict._load_optim_state_dict", "load a full state"
    # Used by _state/async_save.py.
    ASYNC_SAVE = (
        "distributed.checkpoint._async_thread_executor._ThreadBasedAsyncCheckpointExecutor"
        ".execute_save",
        "run dcp.async_save beside the steps of a Membership",
    )
    # Used by _torch/c10d.py, only while it makes a group.
    GROUP_NAME = "distributed.distributed_c10d._process_group_name", "make a group of some ranks"


@functools.cache
def find(patch: Patch) -> tuple[Any, str] | None:
    """Returns the module or class that holds the patch's target, and the attribute's name. If the
    target is missing, warns once and returns None."""
    target, purpose = patch.value
    parent, _, name = f"torch.{target}".rpartition(".")
    with suppress(ImportError, AttributeError):
        if hasattr(owner := pkgutil.resolve_name(parent), name):
            return owner, name
    warnings.warn(
        f"scape: torch {torch.__version__} has no torch.{target}, so scape cannot {purpose}; "
        "use a newer scape or an older torch",
        stacklevel=2,
    )
    return None


def replace(patch: Patch, value: object, subclass: type | None = None) -> None:
    """Replaces the target for good, or overrides it in `subclass` alone."""
    if place := find(patch):
        setattr(subclass or place[0], place[1], value)


@functools.cache
def wrap(patch: Patch, around: Callable[..., Any]) -> bool:
    """Sends the target's calls to `around`, with the original as the first argument. Returns
    whether the target exists. A repeated call changes nothing."""
    if (place := find(patch)) is None:
        return False
    _wrap_at(*place, around)
    return True


@functools.cache
def wrap_with_siblings(patch: Patch, names: tuple[str, ...], around: Callable[..., Any]) -> None:
    """Like wrap(), for those of `names` that the target's class has."""
    if place := find(patch):
        for name in filter(functools.partial(hasattr, place[0]), names):
            _wrap_at(place[0], name, around)


def _wrap_at(owner: object, name: str, around: Callable[..., Any]) -> None:
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        return around(original, *args, **kwargs)

    never_compile(wrapped, around)
    setattr(owner, name, wrapped)


@contextmanager
def replaced(patch: Patch, value: object) -> Iterator[None]:
    original = getattr(*place) if (place := find(patch)) else None
    replace(patch, value)
    try:
        yield
    finally:
        replace(patch, original)


def never_compile(*functions: Callable[..., Any]) -> None:
    """Keeps Dynamo from compiling these functions. Unlike torch.compiler.disable, this adds no call
    overhead, and the functions that they call can still be compiled."""
    for function in functions:
        skip_code(function.__code__)
