# SPDX-License-Identifier: Apache-2.0
"""Hands the reduction between replicas from FSDP to scape."""

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule
from torchtitan.distributed import ParallelismContext

from ... import _frameworks
from ..._torch import internals


def take_over_replicas(model: torch.nn.Module, context: ParallelismContext) -> dist.ProcessGroup:
    """Collective. Turns off HSDP's all-reduce between replicas, and returns its process group."""
    # For a single replica torchtitan has only a fake process group, so make a real one.
    if not context.dp_replicate_enabled:
        return _frameworks.group_of_one()
    modules = (module for module in model.modules() if isinstance(module, FSDPModule))
    if not internals.replace_fsdp_all_reduce(modules, lambda *_, **__: None):
        raise ValueError(
            "scape: expected a model under FSDP that sums its gradients, as torchtitan's "
            "apply_fsdp_to_decoder leaves it; call disable_fsdp_gradient_division"
        )
    return context.get_mesh("dp_replicate").get_group()
