# SPDX-License-Identifier: Apache-2.0
"""What `scape.parameters` had before 0.4, when the optimizer worked on flat vectors."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import torch

from .._model.parallel import is_distributed, placed_like
from .._model.parameters import Parameter, local
from .flat_gradient import _watch_gradient


def check_options(group: dict[str, Any]) -> None:
    """Raises ValueError if a group has options that the optimizer cannot follow."""
    if "betas" in group or "eps" in group:
        raise ValueError("betas and eps are arguments of the optimizer, not of a group")
    for option in ("lr", "weight_decay"):
        # Rounding can end a schedule just below 0.
        if not -1e-12 <= group[option] < math.inf:
            raise ValueError(f"{option} is {group[option]}, expected 0 or more")


class FlatParameters:
    """Parameters and their gradients become views of two vectors, where torch lets them be."""

    @torch.no_grad()  # type: ignore[untyped-decorator]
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
        self.collect_weights()
        for i in range(len(parameters)):
            self._bind(i)

    def _bind(self, i: int) -> None:
        p = self.parameters[i]
        if not is_distributed(p.tensor):
            if not p.shared:
                p.tensor.data = self._weights[i]
            _watch_gradient(self, "gradients", i)

    @torch.no_grad()  # type: ignore[untyped-decorator]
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
        if tensor.grad is None or is_distributed(tensor) or tensor.grad.is_sparse:
            return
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

    def expect_float32(self) -> None:
        for p in self.parameters:
            if p.tensor.dtype != torch.float32:
                raise RuntimeError(
                    f"scape: parameter '{p.name}' has become {p.tensor.dtype}; leave the model in "
                    "float32, and use torch.autocast"
                )

    def expect_unchanged(self) -> None:
        for p, view in zip(self.parameters, self._weights):
            tensor = local(p.tensor)
            if tensor.dtype != view.dtype or tensor.shape != view.shape:
                raise RuntimeError(
                    f"scape: parameter '{p.name}' has become {tensor.dtype} of shape "
                    f"{tuple(tensor.shape)}; change the model before making the optimizer"
                )

    def _apart(self) -> list[tuple[torch.Tensor, torch.Tensor, bool]]:
        """Weights that lie elsewhere, their places here, and whether their memory is shared."""
        each = [
            (local(p.tensor), view, p.shared) for p, view in zip(self.parameters, self._weights)
        ]
        return [(p, view, shared) for p, view, shared in each if p.data_ptr() != view.data_ptr()]

    def copied_bytes(self) -> int:
        """Of weights and gradients that the model has too."""
        return sum(here.nbytes * (1 if shared else 2) for _, here, shared in self._apart())

    def collect_weights(self) -> None:
        for elsewhere, here, _ in self._apart():
            here.copy_(elsewhere)

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def spread_weights(self, after_step: bool = False) -> None:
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
            elif gradients[i] is not None:
                gradients[i] = placed_like(gradients[i], self.parameters[i].tensor)
        for gradient, view in zip(gradients, self.gradients):
            if gradient is None:
                view.zero_()
            elif gradient.is_sparse:
                view.copy_(gradient.to_dense())
            elif local(gradient).data_ptr() != view.data_ptr():
                view.copy_(local(gradient))
        return [gradient is not None for gradient in gradients]


def stored_transposed(model: torch.nn.Module | None, parameters: Iterable[Parameter]) -> list[str]:
    """Names the contiguous weights of Hugging Face's Conv1D, of which 0.5.0 warned."""
    modules = () if model is None else model.modules()
    weights = {getattr(m, "weight", None) for m in modules if type(m).__name__ == "Conv1D"}
    matrices = (p for p in parameters if p.tensor in weights and p.tensor.dim() == 2)
    return [p.name for p in matrices if p.packed().is_contiguous()]
