# SPDX-License-Identifier: Apache-2.0
"""Decides which parameters Muon trains, and reads a parameter group's settings for it."""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from .matrices import Layer
from .options import real_number, whole_number
from .parameters import Parameter

ADJUSTMENTS = "match_rms_adamw", "original", "spectral_unclamped"
# These modules' parameters of two or more dimensions are linear maps. So are those of "...Experts".
_LINEAR_LAYERS = {"Linear", "Conv1D", "MultiheadAttention", "RNNBase", "RNNCellBase"}
# An update that waits in the residual is late, and is averaged with its successors. A direction
# with more of the newest gradient offsets both. The sparse AdamW's rule has the same weight.
_SPARSE_LOOK_AHEAD = 0.375
_USE_ADAMW = 'give it to a group with "use_muon": False'


class MuonSettings(NamedTuple):
    """A parameter group's options for Muon, which `SparseMuon` documents, and whether its density
    is below 1."""

    momentum: float
    nesterov: bool
    ns_coefficients: tuple[float, ...]
    ns_steps: int
    adjust_lr_fn: str
    is_sparse: bool

    @staticmethod
    def of(group: Mapping[str, Any], is_sparse: bool = False) -> "MuonSettings":
        """Raises TypeError or ValueError if an option is invalid."""
        if not 0 <= (momentum := real_number("momentum", group["momentum"])) < 1:
            raise ValueError(f"momentum is {momentum}, expected a number from 0 to below 1")
        given = group["ns_coefficients"]
        coefficients = (*(real_number("an entry of ns_coefficients", x) for x in given),)
        if len(coefficients) != 3 or not all(map(math.isfinite, coefficients)):
            raise ValueError(f"ns_coefficients is {given}, expected three finite numbers")
        if (adjustment := group["adjust_lr_fn"] or "original") not in ADJUSTMENTS:
            raise ValueError(f"adjust_lr_fn is {adjustment!r}, expected one of {ADJUSTMENTS}")
        if group["use_muon"] not in (None, True, False):
            raise ValueError(f"use_muon is {group['use_muon']!r}, expected True, False or None")
        steps = whole_number("ns_steps", group["ns_steps"], 0, 99)
        nesterov = bool(group["nesterov"])
        return MuonSettings(momentum, nesterov, coefficients, steps, adjustment, is_sparse)

    def look_ahead(self) -> float:
        """Returns the weight of the step's gradient in the direction, beside the new momentum."""
        least = _SPARSE_LOOK_AHEAD if self.is_sparse else 0
        return max(1 - self.momentum, least) if self.nesterov else 0

    def scale(self, rows: int, columns: int) -> float:
        """Returns the factor of an orthogonalized matrix of this shape, as in torch.optim.Muon."""
        if self.adjust_lr_fn == "match_rms_adamw":
            return 0.2 * math.sqrt(max(rows, columns))
        return math.sqrt(max(rows / columns, self.adjust_lr_fn == "original"))


def _is_linear(module: nn.Module) -> bool:
    names = {base.__name__ for base in type(module).__mro__}
    return bool(names & _LINEAR_LAYERS) or any(name.endswith("Experts") for name in names)


def _output_layers(model: nn.Module, tables: Sequence[torch.Tensor]) -> list[nn.Module]:
    """Returns the layers that a Hugging Face model names. For any other model it returns the last
    linear layer with an output per row of the longest table, or else the last of all. If that one
    has the table's width, the table itself is taken for the output layer."""
    getters = (getattr(module, "get_output_embeddings", None) for module in model.modules())
    if named := [layer for get in getters if get and (layer := get()) is not None]:
        return named
    linear = [module for module in model.modules() if isinstance(module, nn.Linear)]
    rows, width = max((table.shape for table in tables), default=(0, 0))
    heads = [module for module in linear if module.out_features == rows]
    return heads[-1:] or [module for module in linear[-1:] if module.out_features != width]


def hidden_matrices(model: nn.Module) -> set[torch.Tensor]:
    """Returns the matrices of the linear layers, without tables and the output layer."""
    lookups = (m for m in model.modules() if isinstance(m, (nn.Embedding, nn.EmbeddingBag)))
    tables = [module.weight for module in lookups]
    found = {
        p
        for module in filter(_is_linear, model.modules())
        for name, p in module.named_parameters(recurse=False)
        if p.dim() > 1 and min(p.shape[-2:]) > 1 and "bias" not in name
    }
    outputs = (p for layer in _output_layers(model, tables) for p in layer.parameters())
    return found.difference(tables, outputs)


def is_hidden(p: torch.Tensor, group: Mapping[str, Any], found: set[torch.Tensor]) -> bool:
    """Whether Muon trains `p`, given the result of hidden_matrices(). It trains no vector."""
    use_muon = group.get("use_muon")
    return p.dim() > 1 and p.numel() > 0 and (p in found if use_muon is None else bool(use_muon))


def matrix_shape(p: torch.Tensor, layer: Layer) -> tuple[int, int, int]:
    """Returns (matrices, rows, columns). A convolution has a row per filter, and any other tensor
    of three dimensions is a stack, as of experts."""
    if p.dim() == 3 and layer not in (Layer.CONVOLUTION, Layer.TRANSPOSED_CONVOLUTION):
        return p.shape[0], p.shape[1], p.shape[2]
    return 1, len(p), p.numel() // len(p)


def mark_hidden(
    synced: Sequence[Parameter],
    local: Sequence[Parameter],
    groups: Sequence[Mapping[str, Any]],
    model: nn.Module | None,
) -> None:
    """Gives the parameters that Muon trains their `muon_shape` and the layer HIDDEN. Raises
    TypeError or ValueError, on this rank only, if it cannot train one."""
    for group in groups:
        MuonSettings.of(group)
    found = set() if model is None else hidden_matrices(model)
    is_split = any(p.split_over() for p in synced)
    for p in *synced, *local:
        group = groups[p.group]
        if model is None and group["use_muon"] is None and p.tensor.dim() > 1:
            raise ValueError(
                f"Muon cannot tell whether parameter '{p.name}' is a hidden matrix; pass model=, "
                'or set "use_muon" in its group'
            )
        if not is_hidden(p.tensor, group, found):
            continue
        obstacles = {
            "is split over ranks": bool(p.split_over()),
            "is in a model that is split over ranks": is_split,
            "is tied across pipeline stages": p.tied is not None,
            "is rank-local": p in local,
        }
        if why := next(filter(obstacles.get, obstacles), None):
            raise ValueError(f"Muon cannot train parameter '{p.name}', which {why}; {_USE_ADAMW}")
        p.muon_shape, p.layer = matrix_shape(p.tensor, p.layer), Layer.HIDDEN
