# SPDX-License-Identifier: Apache-2.0
"""The baseline's step, with the arithmetic of DistributedDataParallel.

The wrapper itself fixes the trained parameters when it is made, so it could not follow a script
that unfreezes some later.
"""

import torch
import torch.distributed as dist
from torch import nn

from .._comm.collectives import maximum_over, sum_over
from .._comm.communicator import Communicator
from .._comm.transport import HOST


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
