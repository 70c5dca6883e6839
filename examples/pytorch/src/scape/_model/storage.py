# SPDX-License-Identifier: Apache-2.0
"""Finds tensors whose elements are not in memory.

FSDP and offloading free a tensor's storage and leave its shape. Reading such a tensor crashes the
process, in torch's kernels as in scape's.
"""

import torch
import torch.distributed as dist

from .._torch import internals

OFFLOADING = "If it is offloaded, bring it back before this call"
_RESHARDING = (
    "FSDP2 frees the parameters that a forward pass has gathered, so make the optimizer before the "
    "first forward pass, or after reshard() of the root module"
)
_PLAIN = (torch.Tensor, torch.nn.Parameter)


def absence(tensor: torch.Tensor) -> str | None:
    """Returns None if the tensor's elements can be read. Otherwise returns the reason, worded to
    follow the tensor's name in an error message."""
    # For a wrapper subclass such as DTensor, check the inner tensors.
    if type(tensor) not in _PLAIN and hasattr(tensor, "__tensor_flatten__"):
        parts = (getattr(tensor, name) for name in tensor.__tensor_flatten__()[0])
        return next(filter(None, map(absence, filter(torch.is_tensor, parts))), None)
    if tensor.is_sparse:
        return absence(internals.raw_indices(tensor)) or absence(internals.raw_values(tensor))
    if tensor.layout != torch.strided or (count := tensor.numel()) == 0:
        return None
    if tensor.is_meta:
        return "is on the meta device, which holds no values"
    if not tensor.is_contiguous():
        count = 1 + sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride()))
    needed = (tensor.storage_offset() + count) * tensor.element_size()
    held = tensor.untyped_storage().nbytes()
    if held >= needed or internals.is_zero_tensor(tensor):
        return None
    if held == 0:
        return "has no memory, because its storage was freed"
    return f"needs {needed} bytes of its storage, which was resized to {held}"


def expect_present(tensor: torch.Tensor, what: str, error: type[Exception] = RuntimeError) -> None:
    """Raises `error` unless the tensor, which `what` names, is in memory. A ValueError gets no
    "scape: " prefix, because expect_agreement() adds one."""
    if (problem := absence(tensor)) is not None:
        causes = [OFFLOADING]
        if isinstance(tensor, torch.nn.Parameter) and type(tensor) in _PLAIN and not tensor.is_meta:
            causes.append(_RESHARDING)
        prefix = "" if error is ValueError else "scape: "
        raise error(". ".join([f"{prefix}{what} {problem}", *causes]))


def expect_gradient(gradient: torch.Tensor, shape: torch.Size, parameter: str) -> None:
    """Raises RuntimeError unless `gradient` is in memory and has the given `shape`."""
    what = f"the gradient of {parameter}"
    expect_present(gradient, what)
    if gradient.shape != shape:
        raise RuntimeError(
            f"scape: {what} has shape {tuple(gradient.shape)}, expected {tuple(shape)}. "
            f"{OFFLOADING}"
        )


def expect_like(tensor: torch.Tensor, like: torch.Tensor, parameter: str) -> None:
    """Raises RuntimeError unless `tensor` is in memory and has the dtype and shape of `like`."""
    if tensor.dtype != like.dtype or tensor.shape != like.shape:
        advice = "; change the model before making the optimizer"
        raise RuntimeError(
            f"scape: {parameter} has become {tensor.dtype} of shape {tuple(tensor.shape)}"
            + (f". {OFFLOADING}" if tensor.numel() == 0 < like.numel() else advice)
        )
    expect_present(tensor, parameter)


def has_backend(group: dist.ProcessGroup | None, tensor: torch.Tensor) -> bool:
    """Returns whether the process group has a backend for the tensor's device type."""
    return f"{tensor.device.type}:" in dist.get_backend_config(group)
