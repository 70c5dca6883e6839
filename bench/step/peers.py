# SPDX-License-Identifier: Apache-2.0
"""The peers that train any torch.nn.Module with clipping, and AdamW or Muon."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from unittest import mock

import scape
import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

from .table import ALONE
from .workload import Peer

MAX_NORM = 1.0
DDP, DEFAULTS, HOOK, MASTERS, SCAPE = "ddp", "ddp-defaults", "ddp-bf16", "ddp-masters", "scape"
ZERO, MUON = "ddp-zero", "ddp-muon"
DIVIDED = "-divided"  # ends the name of a dense peer whose batch is divided by the ranks' speeds
KINDS = (ALONE, DDP, DEFAULTS, HOOK, MASTERS, ZERO, MUON, SCAPE)


@dataclass
class Training:
    module: torch.nn.Module
    optimizer: torch.optim.Optimizer | None
    update: Callable[[], object]  # what follows the backward pass


class Float32Muon(torch.optim.Muon):  # type: ignore[misc]
    """torch's Muon iterates in bfloat16, which takes seconds per matrix on most CPUs."""

    def step(self) -> None:
        with mock.patch("torch.bfloat16", torch.float32):
            super().step()


def dense(model: torch.nn.Module, method: str, bucket_mib: int | None) -> Training:
    buckets = {"bucket_cap_mb": bucket_mib} if bucket_mib else {}
    ddp = DistributedDataParallel(model, gradient_as_bucket_view=method != DEFAULTS, **buckets)
    if method == HOOK:
        # Builds of torch without CUDA refuse the hook by its name, though gloo can run it.
        ddp.register_comm_hook(None, lambda _, bucket: bf16_compress_hook(None, bucket))
    weights = list(model.parameters())
    masters = [p.detach().float() for p in weights] if method == MASTERS else []
    if method == ZERO:
        optimizer = ZeroRedundancyOptimizer(weights, torch.optim.AdamW, fused=True)
    elif method == MUON:
        optimizer = (torch.optim.Muon if weights[0].is_cuda else Float32Muon)(weights)
    else:
        optimizer = torch.optim.AdamW(masters or weights, fused=True)
    for master in masters:
        master.grad = torch.zeros_like(master)

    def update() -> None:
        for master, p in zip(masters, weights):
            master.grad.copy_(p.grad)
        torch.nn.utils.clip_grad_norm_(masters or weights, MAX_NORM)
        optimizer.step()
        for master, p in zip(masters, weights):
            p.detach().copy_(master)

    return Training(ddp, optimizer, update)


def training_of(
    model: torch.nn.Module,
    peer: Peer,
    sparse: dict[str, Any],
    ddp_bucket_mib: int | None = None,
) -> Training:
    """`sparse` has scape's further arguments, which the peer's options override."""
    if peer.kind == ALONE:
        return Training(model, None, lambda: None)
    if not peer.is_scape:
        return dense(model, peer.kind.removesuffix(DIVIDED), ddp_bucket_mib)
    options = {"max_grad_norm": MAX_NORM, **sparse, **peer.options}
    options.pop("divided", None)  # the workload reads it
    if options.pop("muon", False):
        groups = [{"params": [*model.parameters()], "use_muon": True}]
        optimizer = scape.SparseMuon(groups, model=model, **options)
    else:
        optimizer = scape.SparseAdamW(model.parameters(), model=model, **options)
    return Training(model, optimizer, optimizer.step)
