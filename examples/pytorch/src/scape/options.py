# SPDX-License-Identifier: Apache-2.0
"""The type of the options that the integrations and `compare` take as a dict."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypedDict

import torch
import torch.distributed as dist

from ._model.plain_sharding import ByGroup
from ._model.recipe import Recipe
from ._model.selection import Entry
from .optimizer import SparseOptimizer


class Options(TypedDict, total=False):
    """Keyword arguments of `SparseAdamW`, and those that the integrations add.

    It is a plain dict at run time. With it, a type checker finds a misspelt recipe or option:

        options: scape.Options = {"recipe": "slow_links", "overlap_backward": True}
        trainer = Trainer(model, args, scape=options)

    Each integration refuses the options that it does not support when it starts.
    """

    recipe: Recipe | None
    density: float
    ramp_steps: int | None
    ramp_power: float
    max_grad_norm: float | None
    wire: str
    process_group: dist.ProcessGroup | None
    block_length: int
    ranks_per_node: int | str | None
    overlap_masks: bool | None
    pipeline_group: dist.ProcessGroup | None
    lag: int
    offload_residual: bool
    broadcast_buffers: bool
    rank_local: Entry | Iterable[Entry] | None
    overlap_backward: bool
    buckets: int | None
    residual_dtype: str | torch.dtype
    split: ByGroup | None
    tied: ByGroup | None
    gradient_divide_factor: float | None
    also_steps: SparseOptimizer | Iterable[SparseOptimizer] | None
    save_mean_residual: bool
    delay: int
    delay_start: int | None
    node_pg_options: dist.ProcessGroupNCCL.Options | None
    damping: int
    transport: str | None
    least_density: float
    densities: Iterable[float]

    # These need `optimizer_class=scape.SparseMuon`.
    momentum: float
    nesterov: bool
    ns_coefficients: tuple[float, float, float]
    ns_steps: int
    adjust_lr_fn: str | None

    # The integrations add these.
    optimizer_class: type[SparseOptimizer]
    total_steps: int | None
    consolidate_checkpoints: bool | None
    save_adamw_state: bool
    membership: Mapping[str, Any] | None
