# SPDX-License-Identifier: Apache-2.0
"""A model's parameters and gradients as two flat vectors."""

from __future__ import annotations

import math
import weakref
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist


def local(tensor: torch.Tensor) -> torch.Tensor:
    """This rank's part of a DTensor."""
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


@dataclass
class Parameter:
    name: str
    tensor: torch.Tensor
    group: int  # in param_groups

    @property
    def length(self) -> int:
        return local(self.tensor).numel()

    def packed(self) -> torch.Tensor:
        """As it lies in the flat vectors: without gaps. It has no memory."""
        return torch.empty_like(local(self.tensor), device="meta")

    @property
    def saved_name(self) -> str:
        """The state has the order of the memory, so another one is another parameter."""
        like = self.packed()
        return self.name if like.is_contiguous() else f"{self.name}, strides {like.stride()}"

    def split_over(self) -> list[dist.ProcessGroup]:
        """The groups whose ranks have a part each, in the same order on all ranks."""
        if not hasattr(self.tensor, "device_mesh"):
            return []
        places = enumerate(self.tensor.placements)
        return [self.tensor.device_mesh.get_group(i) for i, p in places if not p.is_replicate()]


def check_options(group: dict[str, Any]) -> None:
    """Raises ValueError if a group has options that the optimizer cannot follow."""
    if "betas" in group or "eps" in group:
        raise ValueError("betas and eps are arguments of the optimizer, not of a group")
    for option in ("lr", "weight_decay"):
        # Rounding can end a schedule just below 0.
        if not -1e-12 <= group[option] < math.inf:
            raise ValueError(f"{option} is {group[option]}, expected 0 or more")


def trained(param_groups: list[dict[str, Any]], model: torch.nn.Module | None) -> list[Parameter]:
    """The parameters that need a gradient; raises ValueError if one cannot be trained."""
    named = [] if model is None else model.named_parameters()
    names = {p: name for name, p in named}
    found: list[Parameter] = []
    for g, group in enumerate(param_groups):
        check_options(group)
        for i, p in enumerate(group["params"]):
            if not p.requires_grad:
                continue
            name = group["param_names"][i] if "param_names" in group else names.get(p, f"{g}.{i}")
            for wrapper in ("_orig_mod.", "_checkpoint_wrapped_module."):  # as torch's state_dict
                name = name.replace(wrapper, "")
            if p.dtype != torch.float32:
                raise ValueError(
                    f"parameter '{name}' is {p.dtype}, expected torch.float32; "
                    "torch.autocast computes in 16 bits"
                )
            first = found[0] if found else Parameter(name, p, g)
            if p.device != first.tensor.device:
                raise ValueError(
                    f"parameter '{name}' is on {p.device} and '{first.name}' on "
                    f"{first.tensor.device}; put the whole model on one device"
                )
            if p.device.type not in ("cpu", "cuda"):
                raise ValueError(f"parameter '{name}' is on {p.device}, expected a CPU or a GPU")
            if p.is_cuda and p.get_device() != torch.cuda.current_device():
                # At once: ranks that share a device cannot tell each other with NCCL.
                raise RuntimeError(
                    f"scape: parameter '{name}' is on {p.device}, which is not the current device; "
                    "call torch.cuda.set_device first"
                )
            if Parameter(name, p, g).split_over() != first.split_over():
                raise ValueError(f"parameter '{name}' is not split over ranks as '{first.name}' is")
            found.append(Parameter(name, p, g))
    if not found:
        raise ValueError("no parameter needs a gradient")
    # What has an odd length is last, and all others are aligned.
    return sorted(found, key=lambda p: p.length % 64 != 0)


class FlatParameters:
    """Parameters and their gradients become views of two vectors, where torch lets them be."""

    @torch.no_grad()
    def __init__(self, parameters: list[Parameter], multiple: int = 1) -> None:
        """Both vectors are padded with zeros to a `multiple` of elements."""
        self.parameters = parameters
        n, device = sum(p.length for p in parameters), parameters[0].tensor.device
        self.weights = torch.empty(n + -n % multiple, dtype=torch.float32, device=device)
        self.gradient = torch.empty_like(self.weights)
        self.weights[n:] = self.gradient[n:] = 0
        self._weights = self._views(self.weights)
        self._gradients = self._views(self.gradient)
        self.collect_weights()
        for i, p in enumerate(parameters):
            if local(p.tensor) is p.tensor:
                p.tensor.data = self._weights[i]
                hook = partial(_move_gradient, weakref.ref(self), i)
                p.tensor.register_post_accumulate_grad_hook(hook)

    def _views(self, flat: torch.Tensor) -> list[torch.Tensor]:
        """With a storage each, or savers would take the parameters for one that is used often."""
        views, offset = [], 0
        for p in self.parameters:
            like = p.packed()
            part = torch.from_dlpack(flat[offset : offset + like.numel()])
            views.append(part.as_strided(like.shape, like.stride()))
            offset += like.numel()
        return views

    def expect_float32(self) -> None:
        for p in self.parameters:
            if p.tensor.dtype != torch.float32:
                raise RuntimeError(
                    f"scape: parameter '{p.name}' has become {p.tensor.dtype}; leave the model in "
                    "float32, and use torch.autocast"
                )

    def _apart(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Weights that lie elsewhere, and their places here."""
        pairs = [(local(p.tensor), view) for p, view in zip(self.parameters, self._weights)]
        return [(p, view) for p, view in pairs if p.data_ptr() != view.data_ptr()]

    def collect_weights(self) -> None:
        for elsewhere, here in self._apart():
            here.copy_(elsewhere)

    @torch.no_grad()
    def spread_weights(self) -> None:
        for elsewhere, here in self._apart():
            elsewhere.copy_(here)
        for p in self.parameters:  # so that autograd refuses a graph with the old weights
            torch.autograd.graph.increment_version(p.tensor)

    def collect_gradient(self) -> list[bool]:
        """Returns which parameters have one."""
        gradients = [p.tensor.grad for p in self.parameters]
        for gradient, view in zip(gradients, self._gradients):
            if gradient is None:
                view.zero_()
            elif gradient.is_sparse:
                view.copy_(gradient.to_dense())
            elif local(gradient).data_ptr() != view.data_ptr():
                view.copy_(local(gradient))
        return [gradient is not None for gradient in gradients]


def _move_gradient(flat: weakref.ref[FlatParameters], i: int, parameter: torch.Tensor) -> None:
    """Once it has been made, so that there is no second one of the whole model."""
    gradient, owner = parameter.grad, flat()
    if owner is None or gradient is None or gradient.is_sparse or gradient.requires_grad:
        return
    here = owner._gradients[i]
    if (gradient.device, gradient.dtype) != (here.device, here.dtype):  # the model was moved
        return
    if gradient.data_ptr() != here.data_ptr():
        # A tensor of its own, as `parameter.grad.data` may be replaced.
        parameter.grad = here.copy_(gradient).detach()
