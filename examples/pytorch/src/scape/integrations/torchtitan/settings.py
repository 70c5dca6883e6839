# SPDX-License-Identifier: Apache-2.0
"""Reads scape's options from a torchtitan config, and rejects unsupported settings."""

from collections.abc import Iterator, Mapping
from typing import Any

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.optim import AdamW, Optim, OptimizersContainer
from torchtitan.components.optim.optim import GradientClipper
from torchtitan.distributed.accelerator_graph import accelerator_graphs_supported
from torchtitan.quantization.utils import has_quantization
from torchtitan.trainer import Trainer

from .._shared.options import as_dict, set_undamped_warm_up
from .._shared.pretraining import Options


def options_of(config: Trainer.Config) -> Options:
    """Reads `config.scape`, with defaults from `config`. Raises TypeError or ValueError."""
    options = Options({k: v for k, v in as_dict(config.scape).items() if k != "membership"})
    if refused := list(_unsupported(config)):
        raise ValueError(f"scape does not support {'; nor '.join(refused)}")
    arguments, obstacles = options.arguments, {}
    if (membership := membership_of(config)) is not None:
        if refused := list(_unsupported_by_members(config, options)):
            raise ValueError(f"scape does not support membership with {'; nor '.join(refused)}")
        # One replica gathers the checkpoint, so keep it small with one averaged residual.
        arguments.setdefault("save_mean_residual", True)
        if membership.get("pg_options") is not None:
            obstacles["transport"] = "the membership has pg_options for NCCL"
    options.set_recipe(delivers=True, obstacles=obstacles)
    if arguments.get("density") != 1:
        set_undamped_warm_up(arguments, config.training.steps)
    refusal = _overlap_refusal(config)
    arguments.setdefault("overlap_backward", not refusal and arguments.get("lag") != 0)
    if arguments["overlap_backward"] and refusal:
        raise ValueError(f"scape: overlap_backward does not work with {refusal}")
    return options


def membership_of(config: Trainer.Config) -> Mapping[str, Any] | None:
    """The arguments for scape.integrations.torchft.Membership, if any. Raises TypeError."""
    given = as_dict(config.scape).get("membership")
    if given is None or (
        isinstance(given, Mapping) and "lighthouse" in given and "state" not in given
    ):
        return given
    raise TypeError(
        f"scape: membership is {given!r}, expected a dict of Membership's arguments, with "
        "'lighthouse' and without 'state'"
    )


def lost_overlap(config: Trainer.Config, overlap_masks: bool) -> str | None:
    """Returns a warning if a setting prevents overlapping communication with the backward pass,
    which HSDP would do. Returns None otherwise, or if the user has set overlap_backward.
    """
    refusal = _overlap_refusal(config)
    if refusal is None or "overlap_backward" in (config.scape or {}):
        return None
    what = "only the masks' all-gather" if overlap_masks else "no communication between replicas"
    return f"scape: {what} overlaps with the model: overlap_backward does not work with {refusal}"


def _unsupported(config: Trainer.Config) -> Iterator[str]:
    optim = config.optim
    replaced = [
        ("optim", optim, Optim),
        ("optim.optimizer", optim.optimizer, OptimizersContainer),
        ("optim.gradient_clipper", optim.gradient_clipper, GradientClipper),
        *(("optim.optimizer.optimizers", each, AdamW) for each in optim.optimizer.optimizers),
    ]
    for name, value, kind in replaced:
        if type(value) is not kind.Config:
            yield f"{type(value).__qualname__} in {name}: it replaces only {kind.__name__}"
        elif kind is AdamW and value.moment_dtype != "parameter":
            yield f"moment_dtype={value.moment_dtype!r}: its moments are float32, and sharded"
        elif kind is AdamW and value.moment_cpu_offload_fraction > 0:
            yield "moment_cpu_offload_fraction: its moments are sharded instead"
    if optim.enable_accelerator_graph:
        yield "optim.enable_accelerator_graph: its step cannot be captured"
    if optim.max_norm == 0:
        yield "optim.max_norm=0, which zeroes all gradients: math.inf turns clipping off"
    if config.parallelism.fsdp_enable_cpu_offloading:
        yield "fsdp_enable_cpu_offloading: its option offload_residual saves GPU memory"
    if config.comm.backend != "default":
        yield f"comm.backend={config.comm.backend!r}: it needs real process groups"
    if not isinstance(config.checkpointer, (CheckpointManager.Config, type(None))):
        yield f"{type(config.checkpointer).__qualname__} in checkpointer: use CheckpointManager"
    if config.dist_moe_runtime is not None:
        yield "dist_moe_runtime, with which it has not been tested"
    if has_quantization(config.model):
        yield "quantized layers in model, with which it has not been tested"


def _unsupported_by_members(config: Trainer.Config, options: Options) -> Iterator[str]:
    if config.parallelism.data_parallel_replicate_degree > 1:
        yield "data_parallel_replicate_degree above 1: start one job per replica"
    for kind in ("tensor", "pipeline", "context", "expert"):
        if getattr(config.parallelism, f"{kind}_parallel_degree") > 1:
            yield f"{kind}_parallel_degree above 1: only FSDP may split a replica"
    if config.training.num_tokens_per_train_step < 0:
        yield "a default training.num_tokens_per_train_step: set it to the tokens of all replicas"
    if _has_graphs(config):
        yield "CUDA graphs, which fix the microbatch count: set training.disable_accelerator_graphs"
    if config.optim.ema is not None:
        yield "optim.ema, which a newcomer would lack"
    if config.sdc_replayer is not None:
        yield "sdc_replayer, with which it has not been tested"
    if options.save_adamw_state:
        yield "save_adamw_state: restart without membership for that"


def _has_graphs(config: Trainer.Config) -> bool:
    return not config.training.disable_accelerator_graphs and accelerator_graphs_supported()


def _overlap_refusal(config: Trainer.Config) -> str | None:
    if config.parallelism.pipeline_parallel_degree > 1:
        return "pipeline parallelism, where FSDP reduces gradients only after the backward passes"
    if config.sdc_replayer is not None:
        return "sdc_replayer, which runs backward passes that no step follows"
    if _has_graphs(config):
        return "CUDA graphs of the backward pass; set training.disable_accelerator_graphs"
    return None
