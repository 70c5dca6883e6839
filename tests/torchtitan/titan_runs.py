# SPDX-License-Identifier: Apache-2.0
"""Runs the manual's recipe under torchtitan's Trainer, with a smaller model."""

import hashlib
import time
from dataclasses import dataclass, replace
from types import SimpleNamespace
from unittest import mock

import machine
import torch
import torch.distributed as dist
from manual_blocks import manual_blocks
from scape.integrations.torchtitan import Trainer
from socket_bytes import sent_to
from torch.distributed.tensor.debug import _clear_sharding_prop_cache
from torchtitan.components.optim import AdamW
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.config.transform import ContextParallelTransform, apply_transforms
from torchtitan.models import llama3, qwen3
from torchtitan.models.common.attention import VarlenInnerAttention
from torchtitan.models.common.attention.cp_attention import UlyssesVarlenInnerAttention
from torchtitan.models.common.aux_loss import AuxLoss
from torchtitan.models.common.linear import GroupedLinear

RECIPE = manual_blocks("pytorch/torchtitan.md", "python")[0]()
EXACT = {"density": 1, "wire": "float32"}
SPARSE = {"density": 0.1, "ramp_steps": 1}
LENGTH = 32


@dataclass(frozen=True)
class Layout:
    """How a replica is split, and what it trains."""

    shard: int = 1
    tp: int = 1
    pp: int = 1
    cp: int = 1
    ep: int = 1
    schedule: str = "1F1B"
    model: str = "llama"  # or "tied" or "moe", which are Qwen3

    @property
    def ranks(self):
        return self.shard * self.tp * self.pp * self.cp


def small_model(kind, parallelism, width=128):
    # GPUs may be emulated, and slow.
    width, vocabulary = (32, 256) if machine.on_gpu() else (width, 512)
    shared = {"n_layers": 2, "dim": width, "n_heads": 4, "attn_backend": "varlen"}
    shared["enable_sp"] = parallelism.enable_sequence_parallel
    family = llama3 if kind == "llama" else qwen3
    flavor = "debugmodel_moe" if kind == "moe" else "debugmodel"
    model = family.build_model_config(flavor, seq_len=LENGTH, parallelism=parallelism)
    shared["rope"] = replace(model.layers[0].attention.rope, dim=width // 4)
    if kind == "llama":
        layers = llama3.flavors._build_llama3_layers(hidden_dim=4 * width, **shared)
    elif kind == "tied":
        layers = qwen3.flavors._build_qwen3_layers(
            hidden_dim=4 * width, n_kv_heads=4, head_dim=width // 4, **shared
        )
    else:
        experts = {"moe_hidden_dim": width, "num_experts": 4, "top_k": 2}
        experts["enable_ep"] = parallelism.expert_parallel_degree > 1
        layers = qwen3.flavors._build_qwen3_moe_layers(
            n_kv_heads=4, head_dim=width // 4, **experts, **shared
        )
        for layer in layers:
            layer.feed_forward.load_balance_coeff = 1e-3  # has a hook on the optimizer
    return replace(
        model,
        dim=width,
        vocab_size=vocabulary,
        layers=layers,
        norm=replace(model.norm, normalized_shape=width),
        tok_embeddings=replace(
            model.tok_embeddings, num_embeddings=vocabulary, embedding_dim=width
        ),
        lm_head=replace(model.lm_head, in_features=width, out_features=vocabulary),
    )


def small_config(folder, layout=Layout(), ranks=2, steps=6, accumulation=1):  # noqa: B008
    """torchtitan's own config, in float32, with two groups and without a checkpointer."""
    config = RECIPE.dense()
    config.parallelism = ParallelismConfig(
        data_parallel_replicate_degree=ranks // layout.ranks,
        data_parallel_shard_degree=layout.shard,
        tensor_parallel_degree=layout.tp,
        context_parallel_degree=layout.cp,
        expert_parallel_degree=layout.ep,
        pipeline_parallel_degree=layout.pp,
        pipeline_parallel_schedule=layout.schedule,
        num_pp_microbatches=layout.pp,
    )
    if layout.schedule != "1F1B":  # each stage needs a parameter of each pattern
        parts = [["tok_embeddings"], ["layers.0"], ["layers.1"], ["norm", "lm_head"]]
        config.parallelism.pipeline_parallel_module_fqns_per_model_part = parts
    config.model = small_model(layout.model, config.parallelism)
    config.training = replace(
        config.training,
        steps=steps,
        num_tokens_per_microbatch_per_dp_rank=LENGTH,
        num_tokens_per_train_step=accumulation * LENGTH * ranks // (layout.tp * layout.cp),
    )
    config.precision.param_dtype = "float32"
    # With the default eps, Adam turns the rounding error of a tiny gradient into a full step.
    groups = [AdamW.Config(pattern="norm", eps=1e-5, weight_decay=0.0, lr=2e-3)]
    groups = groups if layout.schedule == "1F1B" else []
    config.optim.optimizer.optimizers = [*groups, AdamW.Config(pattern=".*", eps=1e-5)]
    config.loss.loss_fn.global_vocab_size, config.loss.num_chunks = config.model.vocab_size, 2
    config.metrics.log_freq, config.debug.seed = 1, 0
    config.checkpointer, config.dump_folder = None, str(folder)
    if layout.cp > 1:
        kernels = {VarlenInnerAttention: UlyssesVarlenInnerAttention}
        config = apply_transforms(config, [ContextParallelTransform(inner_attention_map=kernels)])
    return config


def checkpointer(folder, interval, **options):
    return replace(RECIPE.dense().checkpointer, folder=folder, interval=interval, **options)


def grouped_mm(self, *, input_RI, weight_EOI, offsets_E):
    """torchtitan's rounds to bfloat16, which would magnify the last bits of a weight."""
    groups = input_RI.to(weight_EOI.dtype).tensor_split(offsets_E.tolist())
    return torch.cat([rows @ weight.T for rows, weight in zip(groups, weight_EOI)])


GroupedLinear._grouped_mm = grouped_mm


def train(config, options=None, *, until=None, prepare=None, **changes):
    """Trains with scape's `options`, or without them as torchtitan does, and stops after step
    `until`. `changes` replace entries of the config, and `prepare` gets the trainer."""
    config = replace(config, **changes)
    if options is not None:
        config = Trainer.Config.from_config(config, scape=options)
    trainer = config.build()
    engine, last, step = trainer.engine, until or config.training.steps, trainer.train_step
    replicas = engine.parallelism_context.get_optional_mesh("dp_replicate")
    run = SimpleNamespace(losses=[], norms=[], metrics=None, bytes=0)

    def counted_step(batches):
        if engine.num_completed_steps + 1 < last or replicas is None or machine.on_gpu():
            return step(batches)
        sparse = None if options is None else engine.optim.optimizers.sparse
        with sent_to(replicas.mesh.tolist(), sparse) as sent:
            step(batches)
        run.bytes = sent.bytes

    def log(step, loss, max_loss, norm, extra_metrics, **others):
        run.losses.append(float(loss))
        run.norms.append(float(norm))
        run.metrics = {name: float(value) for name, value in extra_metrics.items()}

    trainer.train_step, trainer.metrics_processor.log_async = counted_step, log
    trainer.should_continue_training = lambda: engine.num_completed_steps < last
    if prepare is not None:
        prepare(trainer)
    try:
        with mock.patch("torchtitan.trainer.time", wraps=time, sleep=mock.Mock()):
            trainer.train()
    finally:
        trainer.close()
        _clear_sharding_prop_cache()  # it would give the next trainer this one's meshes
        AuxLoss._group_counts.clear()  # counts the layers of all models so far
    state = {k: v for part in engine.model_parts for k, v in part.state_dict().items()}
    run.weights = {name: whole(tensor) for name, tensor in state.items()}
    run.parted = parted_copies(state)
    run.optimizer = getattr(engine.optim.optimizers, "sparse", None)
    run.ema, run.graphed = engine.optim.ema, engine._forward_backward_accelerator_graph_enabled
    return run


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


def parted_copies(state):
    """The names of the tensors that differ between ranks with the same elements."""
    parted = set()
    for name, tensor in state.items():
        for axis, placement in enumerate(getattr(tensor, "placements", ())):
            if placement.is_replicate():
                group = tensor.device_mesh.get_group(axis)
                bits = tensor.to_local().contiguous().view(torch.uint8).cpu().numpy()
                digests = [None] * group.size()
                dist.all_gather_object(digests, hashlib.sha256(bits).digest(), group)
                parted.update([name] if len(set(digests)) > 1 else [])
    return sorted(parted)


def distance(run, other):
    assert run.weights.keys() == other.weights.keys()
    differences = [(w - other.weights[name]).abs().max() for name, w in run.weights.items()]
    return torch.stack(differences).max().item()
