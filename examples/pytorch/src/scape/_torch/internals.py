# SPDX-License-Identifier: Apache-2.0
"""Private names of autograd, tensors, modules and optimizers, for which torch 2.7 has no public
equivalent. Aliases and attrgetters add no Python call to the hook that runs for every gradient."""

import functools
import weakref
from collections.abc import Callable, Iterable
from operator import attrgetter, methodcaller
from typing import Any

import torch
import torch.utils._pytree

pytree = torch.utils._pytree  # walks nested containers

# Autograd.
current_graph_task = torch._C._current_graph_task_id  # returns -1 outside a backward pass
current_node = torch._C._current_autograd_node
will_execute_node = torch._C._will_engine_execute_node
queue_final_callback = torch.autograd.Variable._execution_engine.queue_callback
hooks_of = attrgetter("_backward_hooks", "_post_accumulate_grad_hooks")
UNPATCHED_GRAD = torch._C.TensorBase.grad

# Tensors.
version_of = attrgetter("_version")  # Counts a tensor's in-place modifications.
# Returns a DTensor's local shard. Unlike to_local(), it bypasses autograd.
local_tensor = attrgetter("_local_tensor")
# Unlike indices() and values(), these work on a sparse tensor that is not coalesced.
raw_indices, raw_values = methodcaller("_indices"), methodcaller("_values")
# torch's symbolic all-zero tensors are valid although they have no storage.
is_zero_tensor = methodcaller("_is_zerotensor")
foreach_copy_ = torch._foreach_copy_
foreach_div_ = torch._foreach_div_
foreach_neg = torch._foreach_neg
foreach_norm = torch._foreach_norm
# The function that a torch.save() pickle calls to rebuild a tensor.
TENSOR_UNPICKLER = "_rebuild_tensor_v2"
# These are the classes and functions, by module, that the pickle of DCP's metadata calls.
DCP_METADATA_NAMES = {
    "pathlib": ["PosixPath"],
    "pathlib._local": ["PosixPath"],
    "torch": ["Size"],
    "torch.serialization": ["_get_layout"],
    "torch.distributed.checkpoint.filesystem": ["_StorageInfo"],
    "torch.distributed.checkpoint.metadata": [
        *("Metadata", "MetadataIndex", "StorageMeta", "TensorProperties", "_MEM_FORMAT_ENCODING"),
        *("BytesStorageMetadata", "ChunkStorageMetadata", "TensorStorageMetadata"),
    ],
}

# CUDA. current_stream_address is cheaper than current_stream(), because it makes no Stream object.
# It is None in CPU-only builds of torch.
current_stream_address: Any = getattr(torch._C, "_cuda_getCurrentRawStream", None)
assert_on_device = torch._assert_async
is_in_bad_fork = torch.cuda._is_in_bad_fork

# Modules. Unlike named_parameters() and named_buffers(), the tables have entries that are None.
parameter_table, buffer_table = attrgetter("_parameters"), attrgetter("_buffers")
non_persistent_buffers = attrgetter("_non_persistent_buffers_set")
DDP_LIST, DDP_IGNORED = "_ddp_params_and_buffers_to_ignore", "_ddp_ignored"


def is_module_state(value: object) -> bool:
    """Whether `value` is what a module's state_dict() has returned."""
    return isinstance(value, dict) and hasattr(value, "_metadata")


def plain_name(name: str) -> str:
    """Removes the prefixes that torch.compile and activation checkpointing add to a name."""
    return name.replace("_orig_mod.", "").replace("_checkpoint_wrapped_module.", "")


def function_class(node: Any) -> type:
    """Returns the autograd.Function that has made `node`, or a built-in node's own class."""
    return getattr(node, "_forward_cls", type(node))


def replace_fsdp_all_reduce(modules: Iterable[Any], reduce: Callable[..., None]) -> bool:
    """Replaces the all-reduce of these FSDP modules with `reduce`. Returns False and changes
    nothing if there are none, or if any of them divides its gradients instead of only summing.

    The public set_custom_all_reduce cannot be used, because it rejects modules with expert-parallel
    parameters.
    """
    groups = [group for module in modules for group in module._get_fsdp_state()._fsdp_param_groups]
    if not all(hasattr(group, "_all_reduce_comm") for group in groups):
        raise RuntimeError(
            f"scape: cannot replace FSDP's all-reduce in torch {torch.__version__}; use torch 2.16"
        )
    if not groups or any(group.gradient_divide_factor != 1 for group in groups):
        return False
    for group in groups:
        group._all_reduce_comm = reduce
    return True


def has_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    return bool(optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks)


def mark_stepped(optimizer: torch.optim.Optimizer) -> None:
    """Keeps learning-rate schedulers from warning that the optimizer has not stepped."""
    optimizer._opt_called = True


def track_steps(sparse: torch.optim.Optimizer) -> None:
    """Wraps `sparse.step` as torch's learning-rate schedulers do, so that they see its steps and do
    not warn about the order of calls."""
    successor, step = weakref.ref(sparse), type(sparse).step

    @functools.wraps(step)
    def tracked_step(*args: Any, **kwargs: Any) -> Any:
        mark_stepped(optimizer := successor())
        return step(optimizer, *args, **kwargs)

    tracked_step.__dict__["_wrapped_by_lr_sched"] = True
    sparse.__dict__["step"] = tracked_step


def set_step_unscales(optimizer_or_class: Any, unscales: bool) -> None:
    """Tells GradScaler whether step() unscales the gradients itself. If so, GradScaler calls step()
    even after an overflow."""
    optimizer_or_class._step_supports_amp_scaling = unscales


def is_orthogonal_parametrization(module: torch.nn.Module) -> bool:
    return isinstance(module, torch.nn.utils.parametrizations._Orthogonal)


class HookedGradScaler(torch.amp.GradScaler):  # type: ignore[misc]
    """A GradScaler that calls the subclass's `_scape_after_unscale` after unscaling. That hook may
    change the overflow flags."""

    def _unscale_grads_(self, optimizer: torch.optim.Optimizer, *args: Any, **kwargs: Any) -> Any:
        found = super()._unscale_grads_(optimizer, *args, **kwargs)
        self._scape_after_unscale(optimizer, found)
        return found


def join_throws(joinable: object) -> bool:
    """Whether the last Join that was given `joinable` first has throw_on_early_termination."""
    config = getattr(joinable, "_join_config", None)
    return bool(config and config.is_first_joinable and config.throw_on_early_termination)
