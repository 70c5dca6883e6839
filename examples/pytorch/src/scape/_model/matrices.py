# SPDX-License-Identifier: Apache-2.0
"""Decides how damping interprets a parameter's memory as one or more matrices."""

import sys
from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

import torch
from torch import nn
from torch.nn.utils import parametrize

from .._torch.internals import is_orthogonal_parametrization

# A matrix with a shorter side is not damped, since damping uses at most a quarter of its rank.
LEAST_DAMPED_SIDE = 4
LEAST_STACKED_SIDE = 8  # Stacked matrices with fewer rows than this share one damping basis.
# When the layer type is guessed, a tensor with a longer kernel dimension is not a convolution.
LONGEST_KERNEL = 32

# These Hugging Face layers compute x @ weight, so their weights are transposed relative to
# nn.Linear. Other expert layers that do so have an `is_transposed` attribute.
_TRANSPOSED_LAYERS = {"Conv1D", "GptOssExperts", "Llama4TextExperts"}


class Layer(Enum):
    """How a parameter's module uses it."""

    UNKNOWN = auto()  # The optimizer has no model, or the model lacks the parameter.
    OTHER = auto()
    TRANSPOSED = auto()  # The second last dimension runs over the inputs.
    CONVOLUTION = auto()
    TRANSPOSED_CONVOLUTION = auto()
    UNDAMPED = auto()
    HIDDEN = auto()  # Muon trains it, so the engine gets updates in place of its gradients.


class Matrices(NamedTuple):
    """A tensor's matrix shape, as in the C++ parameter_span. columns=0 disables damping."""

    columns: int = 0
    rows: int = 0
    transposed: bool = False


class SavedLayer(nn.Module):  # type: ignore[misc]
    """Stands in for the module of a parameter that comes from a checkpoint."""

    def __init__(self, weight: nn.Parameter, layer: Layer) -> None:
        super().__init__()
        self.weight, self.layer = weight, layer


def _layer_of(module: nn.Module) -> Layer:
    if isinstance(module, SavedLayer):
        return module.layer
    if isinstance(module, (nn.Conv1d, nn.Conv2d, nn.Conv3d)):
        return Layer.CONVOLUTION
    if isinstance(module, (nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d)):
        return Layer.TRANSPOSED_CONVOLUTION
    if isinstance(module, (nn.Embedding, nn.EmbeddingBag)):
        # The engine recognizes a long embedding table by its rows without a gradient. A short
        # table, such as a soft prompt, uses all its rows, so it must be excluded here.
        is_short = module.num_embeddings <= module.embedding_dim
        return Layer.UNDAMPED if is_short or module.max_norm is not None else Layer.OTHER
    # Look at base classes too, because FSDP2 replaces a module's class with a subclass.
    names = {base.__name__ for base in type(module).__mro__}
    if names & _TRANSPOSED_LAYERS or getattr(module, "is_transposed", None) is True:
        return Layer.TRANSPOSED
    return Layer.OTHER


def layers_of(model: nn.Module | None) -> dict[torch.Tensor, Layer]:
    """Maps each parameter to its kind of layer. For a shared parameter, an nn.Linear takes
    precedence, and otherwise the first module does."""
    found: dict[torch.Tensor, Layer] = {}
    for module in () if model is None else model.modules():
        layer = _layer_of(module)
        for p in module.parameters(recurse=False):
            if p not in found or isinstance(module, nn.Linear):
                found[p] = layer
        if not parametrize.is_parametrized(module):
            continue
        for chain in module.parametrizations.values():
            # torch's orthogonal() keeps signs on the diagonal, which must stay exactly 1 or -1.
            keeps_signs = any(map(is_orthogonal_parametrization, chain))
            for p in chain.parameters(recurse=False):
                found.setdefault(p, Layer.UNDAMPED if keeps_signs else layer)
    return found


def _is_convolution(like: torch.Tensor, layer: Layer) -> bool:
    if layer in (Layer.CONVOLUTION, Layer.TRANSPOSED_CONVOLUTION):
        return True
    if layer is Layer.TRANSPOSED or any(size > LONGEST_KERNEL for size in like.shape[2:]):
        return False
    return layer is Layer.UNKNOWN or like.dim() != 3 or min(like.shape[1:]) < LEAST_STACKED_SIDE


def matrices_of(like: torch.Tensor, layer: Layer) -> Matrices:
    """Returns the matrix shape that damping uses for `like`, a tensor without gaps in memory. A row
    is the tensor's innermost dimension, or one filter of a convolution."""
    dims = sorted((d for d in range(like.dim()) if like.shape[d] > 1), key=like.stride)
    if len(dims) < 2 or like.numel() == 0 or layer in (Layer.UNDAMPED, Layer.HIDDEN):
        return Matrices()
    if _is_convolution(like, layer):
        transposed = layer is Layer.TRANSPOSED_CONVOLUTION and dims[-1] == 0
        found = Matrices(like.stride(dims[-1]), 0, transposed)
    else:
        columns, rows = like.shape[dims[0]], like.shape[dims[1]]
        transposed = layer is Layer.TRANSPOSED and dims[1] == like.dim() - 2
        is_stack = len(dims) > 2 and (transposed or rows >= LEAST_STACKED_SIDE)
        found = Matrices(columns, rows if is_stack else 0, transposed)
    rows = found.rows or like.numel() // found.columns
    return found if min(found.columns, rows) >= LEAST_DAMPED_SIDE else Matrices()


def suspected_transposed_models(shapes: Sequence[torch.Size]) -> list[str]:
    """Guesses which Hugging Face models with transposed weights are being trained, from the
    imported modules and the parameters' `shapes`. It is used when the optimizer has no `model`."""
    has_stack = any(len(shape) == 3 for shape in shapes)
    has_gpt2_attention = any(len(shape) == 2 and shape[1] == 3 * shape[0] for shape in shapes)
    models = ["gpt2"] * has_gpt2_attention + ["gpt_oss", "llama4"] * has_stack
    return [name for name in models if f"transformers.models.{name}.modeling_{name}" in sys.modules]
