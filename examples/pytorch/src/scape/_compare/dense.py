# SPDX-License-Identifier: Apache-2.0
"""The baseline's step, with the arithmetic of DistributedDataParallel.

The wrapper itself fixes the trained parameters when it is made, so it could not follow a script
that unfreezes some later.
"""

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from .._comm.collectives import maximum_over, sum_over
from .._comm.communicator import Communicator
from .._comm.transport import HOST
from .._model.hidden import MuonSettings, hidden_matrices, is_hidden, matrix_shape
from .._model.matrices import layers_of
from .._step.newton_schulz import Matrix, advance, updates_of
from ..muon import muon_defaults


def synchronize(model: nn.Module, optimizer: torch.optim.Optimizer, max_norm: float | None) -> None:
    """Collective. Averages and clips the gradients, and gives all ranks rank 0's buffers.

    A parameter that has no gradient on any rank keeps none, so that AdamW leaves it alone.
    """
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    has_gradient = torch.tensor([p.grad is not None for p in parameters], dtype=torch.uint8)
    maximum_over(None, has_gradient)
    used = [p for p, flag in zip(parameters, has_gradient.tolist()) if flag]
    if not used:
        raise ValueError("scape: the loss gives no parameter of the optimizer a gradient")
    gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in used]
    flat = torch.cat([gradient.flatten().to(HOST) for gradient in gradients])
    sum_over(None, flat.div_(dist.get_world_size()))
    means = flat.split([gradient.numel() for gradient in gradients])
    for parameter, gradient, mean in zip(used, gradients, means):
        parameter.grad = gradient.copy_(mean.view_as(gradient))
    if max_norm is not None:
        nn.utils.clip_grad_norm_(used, max_norm)
    Communicator(None, used[0].device).broadcast_all(model.buffers())


class DenseMuon:
    """A hook before AdamW's step, which takes the hidden matrices' gradients away from it, and
    updates those matrices as torch.optim.Muon does. `options` are SparseMuon's."""

    def __init__(self, model: nn.Module, options: Mapping[str, Any]) -> None:
        self._defaults = {**muon_defaults(), "use_muon": None, **options}
        self._hidden, self._layers = hidden_matrices(model), layers_of(model)
        self._momenta: dict[torch.Tensor, torch.Tensor] = {}

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def __call__(self, adamw: torch.optim.Optimizer, *_: object) -> None:
        for group in ({**self._defaults, **given} for given in adamw.param_groups):
            for p in group["params"]:
                if p.grad is not None and is_hidden(p, group, self._hidden):
                    self._step(p, group)
                    p.grad = None

    def _step(self, p: torch.Tensor, group: Mapping[str, Any]) -> None:
        if p not in self._momenta:
            self._momenta[p] = p.new_zeros(matrix_shape(p, self._layers[p]), dtype=torch.float32)
        matrices = [Matrix(p.grad, self._momenta[p], MuonSettings.of(group))]
        one = self._momenta[p].new_ones(())
        ((_, update),) = updates_of(matrices, one, 1 if group["maximize"] else -1)
        advance(matrices, one, skips=one == 0)
        p.mul_(1 - group["lr"] * group["weight_decay"]).add_(update.reshape(p.shape) * group["lr"])
