# SPDX-License-Identifier: Apache-2.0
"""Hands the reduction between replicas from FSDP to scape."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule
from torchtitan.distributed import ParallelismContext

from ... import _host


def take_over_replicas(model: torch.nn.Module, context: ParallelismContext) -> dist.ProcessGroup:
    """Collective. Turns HSDP's all-reduce off, and returns the group that it was over."""
    if not context.dp_replicate_enabled:  # torchtitan's group of one rank is a fake
        return _host.group_of_one()
    # The public set_custom_all_reduce refuses a module with expert-parallel parameters.
    modules = (module for module in model.modules() if isinstance(module, FSDPModule))
    groups = [group for module in modules for group in module._get_fsdp_state()._fsdp_param_groups]
    if not all(hasattr(group, "_all_reduce_comm") for group in groups):
        raise RuntimeError(
            f"scape: cannot replace FSDP's all-reduce in torch {torch.__version__}; use torch 2.16"
        )
    if not groups or any(group.gradient_divide_factor != 1 for group in groups):
        raise ValueError(
            "scape: expected a model under FSDP that sums its gradients, as torchtitan's "
            "apply_fsdp_to_decoder leaves it; call disable_fsdp_gradient_division"
        )
    for group in groups:
        group._all_reduce_comm = _keep_own_gradient
    return context.get_mesh("dp_replicate").get_group()


def _keep_own_gradient(*args: object, **kwargs: object) -> None:
    pass
