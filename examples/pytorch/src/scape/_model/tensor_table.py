# SPDX-License-Identifier: Apache-2.0
"""The weights and gradients that a step reads and writes: the model's own, where possible."""

from collections.abc import Sequence

import torch

from .._torch.internals import local_tensor
from .parallel import is_distributed, placed_like
from .parameters import DTYPES, Parameter, local, mark_shared
from .storage import expect_gradient, expect_like

# What a tensor must match to be used without a copy: the allowed dtypes with their item sizes, the
# shape, the strides (None if contiguous), and the number of elements.
_Form = tuple[dict[torch.dtype, int], torch.Size, tuple[int, ...] | None, int]
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32}


def elements(tensor: torch.Tensor) -> torch.Tensor:
    """A 1-D view of a tensor without gaps, in the order of its memory."""
    return tensor.as_strided((tensor.numel(),), (1,))


def checksum(tensor: torch.Tensor) -> torch.Tensor:
    """Sums the tensor's bit patterns as integers, so the order of addition does not matter. The
    checksum of a checksum is the same value."""
    bits = local(tensor).detach()
    bits = torch.view_as_real(bits) if bits.is_complex() else bits
    bits = bits.view(_INTEGERS.get(bits.element_size(), torch.int64))
    return bits.sum(dtype=bits.dtype)


def _form(like: torch.Tensor, dtypes: Sequence[torch.dtype]) -> _Form:
    strides = None if like.is_contiguous() else like.stride()
    return {dtype: dtype.itemsize for dtype in dtypes}, like.shape, strides, like.numel()


class TensorTable:
    """Provides weights and gradients in the memory order that each parameter had at the start.

    A tensor is copied for the step if its strides have changed, or it has gaps, shares memory or is
    on another device. A tensor whose elements are not in memory causes a RuntimeError.

    Attributes:
        packed: per parameter, its shape and strides at the start, as a tensor without memory.
    """

    def __init__(self, parameters: list[Parameter]) -> None:
        self.parameters = parameters
        # DTensor collectives are issued in name order, because the order of `parameters` may differ
        # between the ranks of a mesh.
        self._by_name = sorted(range(len(parameters)), key=lambda i: parameters[i].name)
        self.dtype, self.device = parameters[0].tensor.dtype, parameters[0].tensor.device
        self.packed = [p.packed() for p in parameters]
        # A trainer's own gradient buffer may have a higher precision than the weights. The engine
        # reads it without conversion.
        has_buffers = any(p.gradient_name != "grad" for p in parameters)
        self._gradient_types = DTYPES if has_buffers else (self.dtype,)
        # Precomputed, because every step checks every tensor while the GPU may be idle.
        self._weight_forms = [_form(like, (self.dtype,)) for like in self.packed]
        self._gradient_forms = [_form(like, self._gradient_types) for like in self.packed]
        # Which weights need no copy. expect_unchanged() sets this, and weights() consumes it.
        self._fitting: list[bool] | None = None
        self._addresses: list[int] = []
        self._has_dtensors = any(is_distributed(p.tensor) for p in parameters)
        self._absent = torch.empty(0, dtype=self.dtype, device=self.device)

    def keep_forms(self) -> None:
        """Stores the memory order in the parameters, so that later tables use the same order."""
        for p, like in zip(self.parameters, self.packed):
            p.form = like

    def expect_unchanged(self) -> None:
        """Raises RuntimeError unless a step can use all weights. Call it right before weights(),
        which relies on what it has found."""
        self._fitting = None
        tensors = self._local_tensors()
        fitting = [*map(self._fits, self._weight_forms, tensors)]
        for i in () if all(fitting) else range(len(fitting)):
            if not fitting[i]:
                self._expect_weight(i, tensors[i])
        self._fitting = fitting

    def expect_gradients(self) -> None:
        """Raises what gradients() would, without its copies and collectives."""
        for i, (p, form) in enumerate(zip(self.parameters, self._gradient_forms)):
            gradient = p.gradient() if p.listed else None
            if gradient is not None and not self._fits(form, self._part(i, gradient)):
                self._expect_gradient(i, gradient)

    def expect_shapes(self) -> None:
        """Raises RuntimeError if a weight's shape has changed. Saving the state needs no further
        check, because it does not read the weights."""
        for i, tensor in enumerate(self._local_tensors()):
            if tensor.shape != self.packed[i].shape:
                self._expect_weight(i, tensor)

    def weights(self) -> list[torch.Tensor]:
        """Returns the weights, or copies where needed. After updating them, call write_back()."""
        if self._fitting is None:
            self.expect_unchanged()
        fitting, self._fitting = self._fitting or [], None
        tensors = self._local_tensors()
        if (addresses := [tensor.data_ptr() for tensor in tensors]) != self._addresses:
            mark_shared(self.parameters, ())
            self._addresses = addresses
        return [
            tensor if fits and not p.shared else self.copy(i, tensor, self.dtype)
            for i, (p, tensor, fits) in enumerate(zip(self.parameters, tensors, fitting))
        ]

    def weight(self, i: int) -> torch.Tensor | None:
        """Returns weight `i` for reading, or None if it is offloaded or otherwise unusable."""
        tensor = self.parameters[i].tensor
        tensor = (local_tensor(tensor) if is_distributed(tensor) else tensor).detach()
        if self._fits(self._weight_forms[i], tensor):
            return tensor
        try:
            self._expect_weight(i, tensor)
        except RuntimeError:
            return None
        return self.copy(i, tensor, self.dtype)

    def write_back(self, weights: list[torch.Tensor], after_step: bool) -> None:
        """Copies the result of weights() back to the model where needed. With `after_step`, memory
        that several parameters share receives the sum of their updates, as with torch.optim."""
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
        # Increment the versions, so that autograd rejects a graph that saved the old weights.
        for p in self.parameters:
            torch.autograd.graph.increment_version(p.tensor)

    def gradients(self) -> tuple[list[torch.Tensor], list[bool]]:
        """Returns the gradients, and which parameters have one. The others get an empty tensor."""
        gradients, used = [self._absent] * len(self.parameters), [False] * len(self.parameters)
        for i in self._by_name if self._has_dtensors else range(len(used)):
            p = self.parameters[i]
            if p.listed and (gradient := p.gradient()) is not None:
                is_ready = not self._has_dtensors and self._fits(self._gradient_forms[i], gradient)
                gradients[i], used[i] = gradient if is_ready else self.gradient(i), True
        return gradients, used

    def gradient(self, i: int) -> torch.Tensor:
        """Returns an existing gradient, outside autograd in any grad mode. It does not look at the
        weights, which may be offloaded. Collective if it has to redistribute a DTensor."""
        p = self.parameters[i]
        gradient = p.gradient()
        if gradient is None:
            raise RuntimeError(f"scape: {p.gradient_name} of parameter '{p.name}' is None")
        part = self._part(i, gradient) if self._has_dtensors else gradient
        if self._fits(self._gradient_forms[i], part):
            return part.detach() if part.requires_grad else part
        self._expect_gradient(i, gradient)
        with torch.no_grad():
            dense = local(placed_like(gradient, p.tensor)).detach()
            dense = dense.to_dense() if dense.is_sparse else dense
            if self._fits(self._gradient_forms[i], dense):
                return dense
            kept = dense.dtype in self._gradient_types
            return self.copy(i, dense, dense.dtype if kept else self.dtype)

    def copied_bytes(self) -> int:
        """Returns the size of the weights that weights() copies."""
        return sum(
            tensor.nbytes
            for p, form, tensor in zip(self.parameters, self._weight_forms, self._local_tensors())
            if p.shared or not self._fits(form, tensor)
        )

    def _local_tensors(self) -> list[torch.Tensor]:
        tensors = [p.tensor for p in self.parameters]
        return [*map(local, tensors)] if self._has_dtensors else tensors

    def _part(self, i: int, gradient: torch.Tensor) -> torch.Tensor:
        """Returns the local shard if `gradient` is a DTensor with its parameter's placements, and
        otherwise `gradient` itself."""
        placements = getattr(gradient, "placements", None)
        if placements is not None and placements == self.parameters[i].tensor.placements:
            return local_tensor(gradient)
        return gradient

    def _fits(self, form: _Form, tensor: torch.Tensor) -> bool:
        """Returns whether the engine can use the tensor's memory directly, without a copy."""
        sizes, shape, strides, length = form
        size = sizes.get(tensor.dtype)
        if size is None or tensor.is_sparse or tensor.device != self.device:
            return False
        offset = tensor.storage_offset() * size
        fits: bool = (
            tensor.shape == shape
            and (tensor.is_contiguous() if strides is None else tensor.stride() == strides)
            and tensor.data_ptr() != offset  # a subclass that wraps another tensor has no memory
            and tensor.untyped_storage().nbytes() >= offset + length * size
        )
        return fits

    def _expect_weight(self, i: int, weight: torch.Tensor) -> None:
        expect_like(weight, self.packed[i], f"parameter '{self.parameters[i].name}'")

    def _expect_gradient(self, i: int, gradient: torch.Tensor) -> None:
        p = self.parameters[i]
        shape = p.tensor.shape if is_distributed(gradient) else self.packed[i].shape
        expect_gradient(gradient, shape, f"parameter '{p.name}'")
        if is_distributed(gradient) and gradient.placements == p.tensor.placements:
            expect_gradient(local_tensor(gradient), self.packed[i].shape, f"parameter '{p.name}'")
        if p.gradient_name != "grad" and gradient.dtype not in DTYPES:
            raise RuntimeError(
                f"scape: {p.gradient_name} of parameter '{p.name}' is {gradient.dtype}, expected "
                "float32, bfloat16 or float16"
            )

    def copy(self, i: int, tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Returns a copy of `tensor` with the memory order of parameter `i`."""
        return torch.empty_like(self.packed[i], dtype=dtype, device=self.device).copy_(tensor)
