# SPDX-License-Identifier: Apache-2.0
"""A model's parameters and gradients as two flat vectors."""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from functools import partial
from typing import Any, Iterable

import torch
import torch.distributed as dist

from .parallel import is_distributed, mesh_groups, placed_like

DTYPES = (torch.float32, torch.bfloat16, torch.float16)


def local(tensor: torch.Tensor) -> torch.Tensor:
    """This rank's part of a DTensor."""
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def plain_name(name: str) -> str:
    """Without the wrappers that torch's state_dict leaves out."""
    return name.replace("_orig_mod.", "").replace("_checkpoint_wrapped_module.", "")


@dataclass(eq=False)
class Parameter:
    name: str
    tensor: torch.Tensor
    group: int  # in param_groups
    listed: bool = True  # until it is removed from there
    shared: bool = False  # another tensor has the same memory
    # A placeholder only fills a place in the flat vectors: `tensor` is no one's, and never listed.
    placeholder: bool = False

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
        return mesh_groups(self.tensor, replicated=False)


def trained(param_groups: list[dict[str, Any]], model: torch.nn.Module | None) -> list[Parameter]:
    """The parameters that need a gradient; raises ValueError if one cannot be trained."""
    named = [] if model is None else model.named_parameters()
    names = {p: name for name, p in named}
    found: list[Parameter] = []
    for g, group in enumerate(param_groups):
        for i, p in enumerate(group["params"]):
            if not p.requires_grad:
                continue
            name = group["param_names"][i] if "param_names" in group else names.get(p, f"{g}.{i}")
            name = plain_name(name)
            if p.dtype not in DTYPES:
                raise ValueError(
                    f"parameter '{name}' is {p.dtype}, expected float32, bfloat16 or float16"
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
            if any(placement.is_partial() for placement in getattr(p, "placements", ())):
                raise ValueError(f"parameter '{name}' is a partial sum; replicate or shard it")
            found.append(Parameter(name, p, g))
    if not found:
        raise ValueError("no parameter needs a gradient")
    return found


def separate(
    entries: list[Parameter], rank_local: set[torch.Tensor]
) -> tuple[list[Parameter], list[Parameter]]:
    """Returns the synced and the rank-local ones of trained()'s `entries`, each tensor once."""
    first: dict[torch.Tensor, Parameter] = {}
    for p in entries:
        first.setdefault(p.tensor, p)
    own = [p for p in first.values() if p.tensor in rank_local]
    for p in own:
        if is_distributed(p.tensor):
            raise ValueError(
                f"parameter '{p.name}' is rank-local and a DTensor; give it an optimizer whose "
                "process_group is its replicas, or this rank alone"
            )
    synced = [p for p in first.values() if p.tensor not in rank_local]
    # Without a bucket nothing would carry the step's norm and skip flag.
    return synced or [_placeholder("placeholder", own[0].tensor.new_zeros(1))], own


def with_placeholders(entries: list[Parameter], synced: list[Parameter]) -> list[Parameter]:
    """The layout of releases that synced every entry, also repeated and rank-local ones."""
    kept = set(synced)
    return [
        p if p in kept else _placeholder(p.name, torch.zeros_like(p.tensor)) for p in entries
    ]


def _placeholder(name: str, zeros: torch.Tensor) -> Parameter:
    return Parameter(name, zeros.requires_grad_(), 0, listed=False, placeholder=True)


def mark_shared(parameters: list[Parameter], others: Iterable[torch.Tensor]) -> None:
    """Finds the parameters whose memory overlaps that of another one, or of one of the `others`."""
    extents = []
    for p, tensor in [*((p, p.tensor) for p in parameters), *((None, t) for t in others)]:
        tensor = local(tensor)
        if tensor.layout == torch.strided and tensor.numel():
            last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride()))
            begin = tensor.data_ptr()
            extents.append((begin, begin + (last + 1) * tensor.element_size(), p))
    reach, furthest = 0, None
    for begin, end, p in sorted(extents, key=lambda extent: extent[:2]):
        for overlapping in (p, furthest) if begin < reach else ():
            if overlapping is not None:
                overlapping.shared = True
        if end > reach:
            reach, furthest = end, p


class FlatParameters:
    """Parameters and their gradients become views of two vectors, where torch lets them be."""

    @torch.no_grad()
    def __init__(self, parameters: list[Parameter], multiple: int = 1) -> None:
        """Both vectors are padded with zeros to a `multiple` of elements."""
        self.parameters = parameters
        # For collectives: unlike their order here, this one is the same on all ranks of a mesh.
        self._by_name = sorted(range(len(parameters)), key=lambda i: parameters[i].name)
        n, first = sum(p.length for p in parameters), parameters[0].tensor
        self.weights = torch.empty(n + -n % multiple, dtype=first.dtype, device=first.device)
        self.gradient = torch.empty_like(self.weights)
        self.weights[n:] = self.gradient[n:] = 0
        self._weights = self._views(self.weights)
        self.gradients = self._views(self.gradient)
        # Every step compares these for every tensor, while a GPU may be waiting for the host.
        self._kinds = [(view.dtype, view.shape) for view in self._weights]
        self._weight_addresses = [view.data_ptr() for view in self._weights]
        self._gradient_addresses = [view.data_ptr() for view in self.gradients]
        self._has_dtensors = any(is_distributed(p.tensor) for p in parameters)
        self.collect_weights()
        for i in range(len(parameters)):
            self._bind(i)

    def _bind(self, i: int) -> None:
        p = self.parameters[i]
        if not is_distributed(p.tensor):
            if not p.shared:
                p.tensor.data = self._weights[i]
            hook = partial(_move_gradient, weakref.ref(self), i)
            p.tensor.register_post_accumulate_grad_hook(hook)

    @torch.no_grad()
    def replace(self, i: int, tensor: torch.Tensor) -> None:
        """Puts another tensor of the same kind in a parameter's place."""
        p, view = self.parameters[i], self._weights[i]
        if local(p.tensor).data_ptr() == view.data_ptr():
            p.tensor.data = view.clone()
        self._release_gradient(i)
        view.copy_(local(tensor))
        p.tensor = tensor
        self._bind(i)

    def _release_gradient(self, i: int) -> None:
        tensor = self.parameters[i].tensor
        if tensor.grad is not None and not (is_distributed(tensor) or tensor.grad.is_sparse):
            if tensor.grad.data_ptr() == self.gradients[i].data_ptr():
                tensor.grad = tensor.grad.clone()

    def _views(self, flat: torch.Tensor) -> list[torch.Tensor]:
        """With a storage each, or savers would take the parameters for one that is used often."""
        views, offset = [], 0
        for p in self.parameters:
            like = p.packed()
            part = torch.from_dlpack(flat[offset : offset + like.numel()])
            views.append(part.as_strided(like.shape, like.stride()))
            offset += like.numel()
        return views

    def _local_tensors(self) -> list[torch.Tensor]:
        tensors = [p.tensor for p in self.parameters]
        return [*map(local, tensors)] if self._has_dtensors else tensors

    def expect_unchanged(self) -> None:
        for p, tensor, kind in zip(self.parameters, self._local_tensors(), self._kinds):
            if (tensor.dtype, tensor.shape) != kind:
                raise RuntimeError(
                    f"scape: parameter '{p.name}' has become {tensor.dtype} of shape "
                    f"{tuple(tensor.shape)}; change the model before making the optimizer"
                )

    def _apart(self) -> list[tuple[torch.Tensor, torch.Tensor, bool]]:
        """Weights that lie elsewhere, their places here, and whether their memory is shared."""
        return [
            (tensor, self._weights[i], self.parameters[i].shared)
            for i, tensor in enumerate(self._local_tensors())
            if tensor.data_ptr() != self._weight_addresses[i]
        ]

    def copied_bytes(self) -> int:
        """Of weights and gradients that the model has too."""
        return sum(here.nbytes * (1 if shared else 2) for _, here, shared in self._apart())

    def collect_weights(self) -> None:
        for elsewhere, here, _ in self._apart():
            here.copy_(elsewhere)

    @torch.no_grad()
    def spread_weights(self, after_step: bool) -> None:
        """Memory that parameters share gets the step of each, as with torch.optim."""
        apart = self._apart()
        for elsewhere, here, shared in apart:
            if shared and after_step:
                here.sub_(elsewhere)
        for elsewhere, here, shared in apart:
            if shared and after_step:
                elsewhere.add_(here)
            else:
                elsewhere.copy_(here)
        for p in self.parameters:  # so that autograd refuses a graph with the old weights
            torch.autograd.graph.increment_version(p.tensor)

    def collect_gradient(self) -> list[bool]:
        """Returns which parameters have one."""
        gradients = [p.tensor.grad if p.listed else None for p in self.parameters]
        for i in self._by_name:
            if not self.parameters[i].listed:
                self._release_gradient(i)
            elif self._has_dtensors and gradients[i] is not None:
                gradients[i] = local(placed_like(gradients[i], self.parameters[i].tensor))
        for gradient, view, address in zip(gradients, self.gradients, self._gradient_addresses):
            if gradient is None:
                view.zero_()
            elif gradient.is_sparse:
                view.copy_(gradient.to_dense())
            elif gradient.data_ptr() != address:
                view.copy_(gradient)
        return [gradient is not None for gradient in gradients]


def _move_gradient(flat: weakref.ref[FlatParameters], i: int, parameter: torch.Tensor) -> None:
    """Once it has been made, so that there is no second one of the whole model."""
    gradient, owner = parameter.grad, flat()
    if owner is None or gradient is None or gradient.is_sparse or gradient.requires_grad:
        return
    p, here = owner.parameters[i], owner.gradients[i]
    if p.tensor is not parameter or not p.listed:
        return
    if (gradient.device, gradient.dtype, gradient.shape) != (here.device, here.dtype, here.shape):
        return  # the model was changed
    if gradient.data_ptr() != here.data_ptr():
        # A tensor of its own, as `parameter.grad.data` may be replaced.
        parameter.grad = here.copy_(gradient).detach()
