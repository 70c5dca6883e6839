# SPDX-License-Identifier: Apache-2.0
"""The optimizers of train_llama.py. Stages step at different times, so each clips by itself."""

from __future__ import annotations

import argparse
import math
import warnings
from typing import Any

import scape
import torch
import torch.distributed as dist
from llama_stage import LlamaStage
from rotated_adam import VARIANTS, RotatedAdam, parameter_groups, refresh_intervals
from sharded_optimizer import ShardedOptimizer

OPTIMIZERS = ("adamw", *VARIANTS, "muon")
BETA2, WEIGHT_DECAY, MAX_GRAD_NORM = 0.95, 0.01, 1.0


def sparse_adamw(
    args: argparse.Namespace,
    module: LlamaStage,
    replicas: dist.ProcessGroup,
    own_pipeline_group: bool,
) -> scape.SparseAdamW:
    """Collective. A pipeline group of one rank tells scape that the stage clips by itself. The
    group is part of a state's key, so a run that began without one has to go on without."""
    if not own_pipeline_group:
        warnings.filterwarnings("ignore", "scape: max_grad_norm and skipped steps do not cover")
    options = {"damping": args.damping, "ramp_steps": 0 if args.damping else args.steps // 4}
    if args.has_recipe:  # but nothing may run beside the pipeline's transfers
        options = {"recipe": "recommended", "delay": 0}
    return scape.SparseAdamW(
        module.parameters(),
        betas=(args.beta1, BETA2),
        density=args.density,
        max_grad_norm=MAX_GRAD_NORM,
        process_group=replicas,
        pipeline_group=dist.new_subgroups(1)[0] if own_pipeline_group else None,
        model=module,
        overlap_masks=False,  # no collective may outlast the step and meet a transfer
        transport="nccl" if next(module.parameters()).is_cuda else None,
        **options,
    )


class Muon(torch.optim.Muon):  # type: ignore[misc]
    """torch's Muon at AdamW's rate, with a state to load into, and with skipped steps."""

    def __init__(self, params: list[torch.Tensor], beta1: float) -> None:
        options = {"weight_decay": WEIGHT_DECAY, "adjust_lr_fn": "match_rms_adamw"}
        super().__init__([{"params": params}], momentum=beta1, **options)
        self.state.update({p: {"momentum_buffer": torch.zeros_like(p)} for p in params})

    def step(self) -> None:
        # ShardedOptimizer makes all gradients NaN or none. This test waits for the device.
        if all(p.grad.isfinite().all() for p in self.param_groups[0]["params"][:1]):
            super().step()


def matrix_optimizer(
    args: argparse.Namespace, module: LlamaStage, replicas: dist.ProcessGroup, stage: int
) -> ShardedOptimizer:
    """Collective. The layers' matrices get rotated Adam or Muon, and the other tensors AdamW."""
    interval = args.interval
    if args.budget == "stage-aware":
        drifts = [math.ceil(later / args.window) for later in reversed(range(args.stages))]
        interval = refresh_intervals(drifts, interval)[stage]

    def make(group: dict[str, Any]) -> torch.optim.Optimizer:
        if args.optimizer in VARIANTS:
            group = {**group, "variant": args.optimizer, "refresh_interval": interval}
        elif group.get("dimension_limit") != 0:
            return Muon(group["params"], args.beta1)
        return RotatedAdam([group], betas=(args.beta1, BETA2), weight_decay=WEIGHT_DECAY)

    groups = parameter_groups(module, plain=module.lm_head.parameters())
    return ShardedOptimizer(module, groups, make, replicas, MAX_GRAD_NORM)
