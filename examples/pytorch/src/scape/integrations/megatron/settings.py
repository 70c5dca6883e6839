# SPDX-License-Identifier: Apache-2.0
"""The settings of Megatron that scape cannot honour, or that defeat its delay."""

import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from megatron.core.distributed import DistributedDataParallel
from megatron.core.timers import Timer

from .._shared.device_waits import is_frequent
from .._shared.pretraining import Options

_SHARDED = "scape shards the moments and the master weights itself"
_GATHERED = "scape gathers the changes of the weights in its step"
_FLOAT32 = "scape keeps its state in float32, on the device"
NO_MEAN = "no rank has the mean gradient before the update"
_ONE_NORM = "scape clips all parameters by one norm"
_UNTESTED = "scape does not know where it places the parameters"

# Each table maps a Megatron option to the value that scape requires, and the reason.
_OPTIMIZER: dict[str, tuple[object, str]] = {
    "optimizer": ("adam", "scape replaces Adam only"),
    "decoupled_weight_decay": (True, "scape's weight decay is decoupled"),
    "fp16": (False, "use bf16, which needs no loss scale"),
    "loss_scale": (None, "use bf16, which needs no loss scale"),
    "use_distributed_optimizer": (False, _SHARDED),
    "use_layer_wise_distributed_optimizer": (False, _SHARDED),
    "overlap_param_gather": (False, _GATHERED),
    "overlap_param_gather_with_optimizer_step": (False, _GATHERED),
    "use_precision_aware_optimizer": (False, _FLOAT32),
    "optimizer_cpu_offload": (False, _FLOAT32),
    "optimizer_cuda_graph": (False, "scape's step is not captured"),
    "log_num_zeros_in_grad": (False, NO_MEAN),
    "grad_norm_skip_threshold": (math.inf, "scape skips only steps that are not finite"),
    "dsa_indexer_clip_grad": (None, _ONE_NORM),
    "embedding_min_norm": (None, "it needs the distributed optimizer"),
}
_DDP: dict[str, tuple[object, str]] = {
    "use_distributed_optimizer": (False, _SHARDED),
    "overlap_param_gather": (False, _GATHERED),
    "fp8_param_gather": (False, "scape updates float32 and 16-bit weights"),
    "fp4_param_gather": (False, "scape updates float32 and 16-bit weights"),
    "param_name_patterns_for_fp32_local_accumulation": ((), "use grad_reduce_in_fp32"),
}
_MODEL: dict[str, tuple[object, str]] = {
    "fp16": _OPTIMIZER["fp16"],
    "gtp_weight_remat_size": (1, _UNTESTED),
    "expert_gtp_weight_remat_size": (1, _UNTESTED),
    "moe_virtual_expert_load_balance": (False, _UNTESTED),
    "has_cond_embedder": (False, _UNTESTED),
    "flextron": (False, _UNTESTED),
}
_MODEL_WITH_OVERLAP: dict[str, tuple[object, str]] = {
    "calculate_per_token_loss": (
        False,
        "with overlap_grad_reduce, gradients enter the error-feedback residual before the tokens "
        "are counted; turn one of the two off",
    ),
    "cuda_graph_impl": ("none", "with overlap_grad_reduce, scape's hooks are not captured"),
}


def _differences(config: Any, required: dict[str, tuple[object, str]]) -> Iterator[str]:
    for name, (value, reason) in required.items():
        found = getattr(config, name, value)
        if found != value and (found or value):
            yield f"{type(config).__name__}.{name} is {found!r} and must be {value!r} ({reason})"


def _of_chunk(chunk: Any, clips: bool) -> Iterator[str]:
    yield from _differences(chunk.ddp_config, _DDP)
    yield from _differences(chunk.config, _MODEL)
    if chunk.ddp_config.overlap_grad_reduce:
        yield from _differences(chunk.config, _MODEL_WITH_OVERLAP)
    for name, p in chunk.module.named_parameters():
        if p.requires_grad and (type(p.data) is not torch.Tensor or not p.is_contiguous()):
            yield f"parameter '{name}' is not a plain contiguous tensor"
        if clips and getattr(p, "grad_norm_group", None) is not None:
            yield f"parameter '{name}' has a grad_norm_group ({_ONE_NORM})"


def expect_supported(config: Any, chunks: Sequence[Any], groups: Any, options: Options) -> None:
    """Raises TypeError for invalid model chunks, or a ValueError that lists the unsupported
    settings. `groups` is a ProcessGroupCollection.
    """
    if not isinstance(chunks, (list, tuple)) or not chunks:
        raise TypeError("model_chunks must be a list of the model's chunks on this rank")
    for chunk in chunks:
        if not isinstance(chunk, DistributedDataParallel):
            raise TypeError(
                f"a model chunk is a {type(chunk).__name__}, expected Megatron's "
                "DistributedDataParallel, whose main_grad scape reads; its FSDP is not supported"
            )
    found = [*_differences(config, _OPTIMIZER)]
    found += [text for chunk in chunks for text in _of_chunk(chunk, config.clip_grad > 0)]
    if (positions := getattr(groups, "pos_embd", None)) is not None and positions.size() > 1:
        found.append("position embeddings are shared by several stages")
    overlaps = chunks[0].ddp_config.overlap_grad_reduce
    if options.arguments.get("overlap_backward", overlaps) != overlaps:
        found.append("overlap_backward follows overlap_grad_reduce; set that")
    given = options.arguments
    if given.get("density") != 1 and given.get("ramp_steps") is None and given.get("damping") == 0:
        found.append(
            "the option ramp_steps is missing; replace damping=0 with recipe='recommended', or "
            "take 3/4 of the run, with ramp_power 0.5"
        )
    if found:
        raise ValueError(f"unsupported settings: {'; '.join([*dict.fromkeys(found)][:8])}")


def device_waits(model: Any, run: Any) -> Iterator[tuple[str, str]]:
    """Yields (setting, remedy) for each setting that often synchronizes the GPU. `model` is the
    TransformerConfig. `run` is the configuration of Megatron-LM's `pretrain`, or None in any other
    training loop.
    """
    if model.pipeline_model_parallel_size > 1 and model.batch_p2p_comm and model.batch_p2p_sync:
        yield "batch_p2p_sync", "set it to False in the model's TransformerConfig"
    # Request the timer that Megatron's schedules use. At log level 0 it is a harmless dummy.
    if model.timers and isinstance(model.timers("forward-backward", log_level=1), Timer):
        yield "a timer of level 1 or 2", "set --timing-log-level, or the log_level of Timers, to 0"
    if run is None:
        return
    if run.train.empty_unused_memory_level > 0:
        yield "--empty-unused-memory-level", "set it to 0"
    if is_frequent(run.train.train_sync_interval):
        yield "--train-sync-interval", "raise it, or leave it unset"
    if is_frequent(run.logger.log_interval):
        yield "the timer of --log-interval", "log less often"
