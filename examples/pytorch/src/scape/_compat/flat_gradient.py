# SPDX-License-Identifier: Apache-2.0
"""`scape.flat_gradient` of 0.4: the gradients as views of one vector."""

from __future__ import annotations

import weakref
from functools import partial
from typing import Any

import torch

from .._model.tensor_table import TensorTable


class FlatGradient:
    """As with DDP's gradient_as_bucket_view, each parameter's `grad` moves into `vector`."""

    def __init__(self, table: TensorTable, multiple: int) -> None:
        """The vector is padded with zeros to a `multiple` of elements."""
        self.parameters = table.parameters
        lengths = [like.numel() for like in table.packed]
        n = sum(lengths)
        self.vector = torch.zeros(n + -n % multiple, dtype=table.dtype, device=table.device)
        self.views = [  # with a storage each, or savers would take them for one that is used often
            torch.from_dlpack(part).as_strided(like.shape, like.stride())
            for part, like in zip(self.vector[:n].split(lengths), table.packed)
        ]
        for i in range(len(lengths)):
            self.watch(i)

    def watch(self, i: int) -> None:
        _watch_gradient(self, "views", i)

    def release(self, i: int) -> None:
        """Gives a parameter's gradient memory of its own."""
        tensor = self.parameters[i].tensor
        gradient = tensor.grad
        if gradient is None or gradient.is_sparse:
            return
        if gradient.data_ptr() == self.views[i].data_ptr():
            tensor.grad = gradient.clone()

    def collect(self, gradients: list[torch.Tensor]) -> list[torch.Tensor]:
        """Takes TensorTable.gradients(), and returns views with their values."""
        for i, (gradient, view) in enumerate(zip(gradients, self.views)):
            if not self.parameters[i].listed:
                self.release(i)
            if gradient.numel() == 0:
                view.zero_()
            elif gradient.data_ptr() != view.data_ptr():
                view.copy_(gradient)
        return self.views


def _watch_gradient(owner: Any, views: str, i: int) -> None:
    """Moves the gradient of `owner.parameters[i]` into item i of the attribute named `views`."""
    hook = partial(_move_gradient, weakref.ref(owner), views, i)
    owner.parameters[i].tensor.register_post_accumulate_grad_hook(hook)


def _move_gradient(flat: weakref.ref[Any], views: str, i: int, parameter: torch.Tensor) -> None:
    """Once it has been made, so that there is no second one of the whole model."""
    gradient, owner = parameter.grad, flat()
    if owner is None or gradient is None or gradient.is_sparse or gradient.requires_grad:
        return
    p, here = owner.parameters[i], getattr(owner, views)[i]
    if p.tensor is not parameter or not p.listed:
        return
    if (gradient.device, gradient.dtype, gradient.shape) != (here.device, here.dtype, here.shape):
        return  # the model was changed
    if gradient.data_ptr() != here.data_ptr():
        # A tensor of its own, as `parameter.grad.data` may be replaced.
        parameter.grad = here.copy_(gradient).detach()
