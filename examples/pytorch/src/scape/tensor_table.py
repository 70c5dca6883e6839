# SPDX-License-Identifier: Apache-2.0
"""The weights and gradients that a step reads and writes: the model's own, where possible."""

from __future__ import annotations

import torch

from .parallel import is_distributed, placed_like
from .parameters import Parameter, local, mark_shared


def elements(tensor: torch.Tensor) -> torch.Tensor:
    """A 1-D view of a tensor without gaps, in the order of its memory."""
    return tensor.as_strided((tensor.numel(),), (1,))


def _form(tensor: torch.Tensor) -> tuple[object, ...]:
    return tensor.dtype, tensor.shape, tensor.stride(), tensor.device


class TensorTable:
    """The engine takes each tensor's elements in the order that its memory had at the start. A
    tensor that has another order by now, has gaps or shares memory is copied for the step."""

    def __init__(self, parameters: list[Parameter]) -> None:
        self.parameters = parameters
        # For collectives: unlike their order here, this one is the same on all ranks of a mesh.
        self._by_name = sorted(range(len(parameters)), key=lambda i: parameters[i].name)
        self.dtype, self.device = parameters[0].tensor.dtype, parameters[0].tensor.device
        self.packed = [p.packed() for p in parameters]
        # Every step compares these for every tensor, while a GPU may be waiting for the host.
        self._forms = [(*_form(like)[:3], self.device) for like in self.packed]
        self._addresses: list[int] = []
        self._has_dtensors = any(is_distributed(p.tensor) for p in parameters)
        self._absent = torch.empty(0, dtype=self.dtype, device=self.device)

    def expect_unchanged(self) -> None:
        for p, tensor, form in zip(self.parameters, self._local_tensors(), self._forms):
            if (tensor.dtype, tensor.shape) != form[:2]:
                raise RuntimeError(
                    f"scape: parameter '{p.name}' has become {tensor.dtype} of shape "
                    f"{tuple(tensor.shape)}; change the model before making the optimizer"
                )

    def weights(self) -> list[torch.Tensor]:
        """Pass them to write_back() once they are changed."""
        tensors = self._local_tensors()
        if (addresses := [tensor.data_ptr() for tensor in tensors]) != self._addresses:
            mark_shared(self.parameters, ())
            self._addresses = addresses
        return [
            tensor
            if self._fits(i, tensor) and not self.parameters[i].shared
            else self._copy(i, tensor)
            for i, tensor in enumerate(tensors)
        ]

    def write_back(self, weights: list[torch.Tensor], after_step: bool) -> None:
        """Memory that parameters share gets the step of each, as with torch.optim."""
        copies = [
            (own, copy, p.shared and after_step)
            for p, own, copy in zip(self.parameters, self._local_tensors(), weights)
            if own.data_ptr() != copy.data_ptr()
        ]
        for own, copy, adds in copies:
            if adds:
                copy.sub_(own)
        for own, copy, adds in copies:
            if adds:
                own.add_(copy)
            else:
                own.copy_(copy)
        for p in self.parameters:  # so that autograd refuses a graph with the old weights
            torch.autograd.graph.increment_version(p.tensor)

    def gradients(self) -> tuple[list[torch.Tensor], list[bool]]:
        """Also returns which parameters have one. The others get an empty tensor."""
        found = [p.gradient() if p.listed else None for p in self.parameters]
        for i in self._by_name if self._has_dtensors else ():
            if found[i] is not None:
                found[i] = local(placed_like(found[i], self.parameters[i].tensor))
        gradients = [self._absent if g is None else self._dense(i, g) for i, g in enumerate(found)]
        return gradients, [gradient is not None for gradient in found]

    def gradient(self, i: int) -> torch.Tensor:
        """Of one parameter that has one."""
        p = self.parameters[i]
        return self._dense(i, local(placed_like(p.gradient(), p.tensor)).detach())

    def copied_bytes(self) -> int:
        """Of the weights that weights() copies."""
        return sum(
            tensor.nbytes
            for i, tensor in enumerate(self._local_tensors())
            if self.parameters[i].shared or not self._fits(i, tensor)
        )

    def _local_tensors(self) -> list[torch.Tensor]:
        tensors = [p.tensor for p in self.parameters]
        return [*map(local, tensors)] if self._has_dtensors else tensors

    def _dense(self, i: int, gradient: torch.Tensor) -> torch.Tensor:
        if self.parameters[i].gradient_name != "grad":  # contiguous, and perhaps of a wider type
            return gradient
        dense = gradient.to_dense() if gradient.is_sparse else gradient
        return dense if self._fits(i, dense) else self._copy(i, dense)

    def _fits(self, i: int, tensor: torch.Tensor) -> bool:
        """A subclass that wraps another tensor has no address."""
        return _form(tensor) == self._forms[i] and tensor.data_ptr() != 0

    def _copy(self, i: int, tensor: torch.Tensor) -> torch.Tensor:
        return torch.empty_like(self.packed[i], device=self.device).copy_(tensor)
