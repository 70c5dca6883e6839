# SPDX-License-Identifier: Apache-2.0
"""Describes a model's tensors for damping and Muon, as the PyTorch package does."""

from __future__ import annotations

from ctypes import Structure, c_bool, c_int64

from torch import Tensor, nn
from transformers import Conv1D, PreTrainedModel


class TensorShape(Structure):
    """Mirrors tensor_shape in ranks.cpp."""

    _fields_ = (
        ("length", c_int64),
        ("columns", c_int64),
        ("rows", c_int64),
        ("transposed", c_bool),
        ("takes_updates", c_bool),
    )


def shape_of(tensor: Tensor, layer: nn.Module) -> TensorShape:
    if tensor.dim() < 2:
        return TensorShape(tensor.numel())
    if tensor.dim() == 3 and not isinstance(layer, (nn.Conv1d, nn.ConvTranspose1d)):
        return TensorShape(tensor.numel(), rows=tensor.shape[1], columns=tensor.shape[2])
    return TensorShape(
        tensor.numel(),
        columns=tensor.shape[1:].numel(),  # a convolution has one filter per row
        transposed=isinstance(layer, Conv1D),
    )


def owners_of(module: nn.Module) -> dict[Tensor, nn.Module]:
    owners: dict[Tensor, nn.Module] = {}
    for layer in module.modules():
        for parameter in layer.parameters(recurse=False):
            owners.setdefault(parameter, layer)
    return owners


def shapes_of(module: nn.Module, parameters: list[nn.Parameter]) -> list[TensorShape]:
    owners = owners_of(module)
    return [shape_of(parameter, owners[parameter]) for parameter in parameters]


def hidden_matrices(model: PreTrainedModel, parameters: list[nn.Parameter]) -> list[bool]:
    """Says which parameters Muon trains: the linear layers' matrices, but for the output layer."""
    owners, output = owners_of(model), model.get_output_embeddings().weight
    return [
        isinstance(owners[each], (nn.Linear, Conv1D)) and each.dim() == 2 and each is not output
        for each in parameters
    ]
