# SPDX-License-Identifier: Apache-2.0
"""Trains a small Megatron-Core GPT on Python's standard library, with scape or densely:

    torchrun --nproc_per_node=2 examples/pytorch/megatron_gpt.py

Only build_optimizer() knows of scape. See docs/pytorch/megatron.md.
"""

from __future__ import annotations

import argparse
import os
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from megatron.core import dist_checkpointing, parallel_state, tensor_parallel
from megatron.core import optimizer as megatron
from megatron.core.distributed import (
    DistributedDataParallel,
    DistributedDataParallelConfig,
    finalize_model_grads,
)
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.transformer import TransformerConfig
from scape.integrations.megatron import get_megatron_optimizer

LENGTH, BATCH, VALIDATION_BATCHES = 64, 16, 64
RECIPE_FILE = "recipe.txt"  # in --checkpoint


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--steps", type=int, default=100)
    add("--stop", type=int, help="ends after this step, as if the job were preempted")
    add("--lr", type=float, default=6e-3)
    add(
        "--recipe",
        choices=["recommended", "slow_links", "adaptive", "none"],
        help="give slow_links twice the --lr; default: none with --damping, --delay or "
        "--density 1, else the checkpoint's, or recommended",
    )
    add("--density", type=float, help="default: 0.1, or the recipe's")
    add("--damping", type=int, help="directions per matrix; 0 turns damping off")
    add("--delay", type=int, choices=[0, 1], help="1 sends beside the next step")
    add("--dense", action="store_true", help="Megatron's own Adam and all-reduce")
    add("--save-adamw-state", action="store_true", help="lets --dense go on from the checkpoint")
    add("--overlap", action="store_true", help="overlap_grad_reduce")
    add("--tp", type=int, default=1, help="tensor parallelism")
    add("--pp", type=int, default=1, help="pipeline stages")
    add("--seed", type=int, default=0)
    add("--checkpoint", type=Path, help="resumes from the latest step here, and saves at the end")
    args = parser.parse_args()
    if args.dense and (args.damping or args.delay):
        parser.error("--damping and --delay do not go with --dense")
    if args.dense and args.recipe not in (None, "none"):
        parser.error("--recipe does not go with --dense")
    args.recipe = args.recipe or default_recipe(args)
    return args


def saved_steps(folder: Path | None) -> list[Path]:
    """The complete checkpoints, oldest first."""
    return sorted(file.parent for file in folder.glob("*/metadata.json")) if folder else []


def default_recipe(args: argparse.Namespace) -> str:
    if args.dense or args.density == 1 or args.damping is not None or args.delay is not None:
        return "none"
    if not saved_steps(args.checkpoint):
        return "recommended"
    file: Path = args.checkpoint / RECIPE_FILE  # up to 0.7.0, there were no recipes
    return file.read_text().strip() if file.exists() else "none"


def build_model(args: argparse.Namespace) -> DistributedDataParallel:
    config = TransformerConfig(
        num_layers=max(args.pp, 2),
        hidden_size=64,
        num_attention_heads=4,
        hidden_dropout=0.0,
        attention_dropout=0.0,
        use_cpu_initialization=True,
        tensor_model_parallel_size=args.tp,
        pipeline_model_parallel_size=args.pp,
        pipeline_dtype=torch.float32,
        finalize_model_grads_func=finalize_model_grads,
    )
    gpt = GPTModel(
        config,
        get_gpt_layer_local_spec(),
        vocab_size=256,
        max_sequence_length=LENGTH,
        pre_process=parallel_state.is_pipeline_first_stage(),
        post_process=parallel_state.is_pipeline_last_stage(),
        share_embeddings_and_output_weights=True,
    )
    ddp = DistributedDataParallelConfig(overlap_grad_reduce=args.overlap)
    model = DistributedDataParallel(config, ddp, gpt.cuda())
    config.no_sync_func = model.no_sync
    return model


def build_optimizer(args: argparse.Namespace, model: DistributedDataParallel) -> Any:
    config = megatron.OptimizerConfig(lr=args.lr, min_lr=args.lr / 10, adam_beta2=0.95)
    if args.dense:
        return megatron.get_megatron_optimizer(config, [model])
    flags = {"density": args.density, "damping": args.damping, "delay": args.delay}
    options: Any = {name: value for name, value in flags.items() if value is not None}
    if args.recipe != "none":
        options["recipe"] = args.recipe
    else:
        options["ramp_steps"] = 0 if args.damping else args.steps // 4
    options["save_adamw_state"] = args.save_adamw_state
    return get_megatron_optimizer(config, [model], scape=options)


def read_text() -> tuple[torch.Tensor, torch.Tensor]:
    """For training, and every tenth file for validation."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    texts = [bytearray(), bytearray()]
    for i, file in enumerate(files):
        texts[i % 10 == 0] += file.read_bytes()
    training, validation = (torch.frombuffer(text, dtype=torch.uint8) for text in texts)
    return training, validation


def forward(batches: Iterator[torch.Tensor], model: DistributedDataParallel) -> tuple[Any, Any]:
    tokens = next(batches).long().cuda()
    positions = torch.arange(LENGTH).expand(BATCH, -1).cuda()
    future = torch.ones(1, 1, LENGTH, LENGTH, dtype=torch.bool).triu(1).cuda()
    output = model(tokens[:, :-1], positions, future, labels=tokens[:, 1:].contiguous())
    return output, lambda losses: (losses.mean(), losses.mean().item())


def run(model: DistributedDataParallel, text: torch.Tensor, seed: int, training: bool) -> float:
    """Returns this replica's mean loss on the last stage, and 0 on the others."""
    count = 1 if training else VALIDATION_BATCHES
    random = torch.Generator().manual_seed(seed * 1000 + parallel_state.get_data_parallel_rank())
    starts = torch.randint(len(text) - LENGTH, (count, BATCH, 1), generator=random)
    with torch.set_grad_enabled(training):
        losses = get_forward_backward_func()(
            forward_step_func=forward,
            data_iterator=iter(text[starts + torch.arange(LENGTH + 1)]),
            model=model,
            num_microbatches=count,
            seq_length=LENGTH,
            micro_batch_size=BATCH,
            forward_only=not training,
        )
    return float(sum(losses)) / count


def main() -> None:
    args = parse_arguments()
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    parallel_state.initialize_model_parallel(args.tp, args.pp)
    torch.manual_seed(args.seed)
    tensor_parallel.model_parallel_cuda_manual_seed(args.seed)
    training, validation = read_text()
    model = build_model(args)
    optimizer = build_optimizer(args, model)
    rates = args.lr / 100, args.lr, args.lr / 10, args.steps // 20, args.steps, "cosine"
    schedule = OptimizerParamScheduler(optimizer, *rates, 0.1, 0.1, args.steps, "constant")

    def say(text: str) -> None:
        if dist.get_rank() == dist.get_world_size() - 1:
            print(text, flush=True)

    def state(is_loading: bool) -> dict[str, Any]:
        weights = model.module.sharded_state_dict()
        moments = optimizer.sharded_state_dict({"model": weights}, is_loading=is_loading)
        return {"model": weights, "optimizer": moments, "schedule": schedule.state_dict()}

    if complete := saved_steps(args.checkpoint):
        saved = dist_checkpointing.load(state(is_loading=True), complete[-1])
        model.module.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        schedule.load_state_dict(saved["schedule"])
        say(f"resumed after step {schedule.num_steps}")

    first = schedule.num_steps
    for step in range(first + 1, (args.stop or args.steps) + 1):
        model.zero_grad_buffer()
        optimizer.zero_grad()
        loss = run(model, training, args.seed * args.steps + step, training=True)
        optimizer.step()
        schedule.step(1)
        if not args.dense and step == args.steps:  # an earlier checkpoint keeps the step in flight
            optimizer.deliver()
        if step % max(args.steps // 10, 1) == 0:
            sent = "" if args.dense else f", density {optimizer.optimizer.report()['density']:.2f}"
            say(f"step {step}: loss {loss:.4f}{sent}")
    say(f"validation loss {run(model, validation, 0, training=False):.4f}")

    if args.checkpoint and schedule.num_steps > first:
        folder = args.checkpoint / f"step-{schedule.num_steps:07}"
        folder.mkdir(parents=True, exist_ok=True)
        if dist.get_rank() == 0:
            (args.checkpoint / RECIPE_FILE).write_text(f"{args.recipe}\n")
        # Validation sends Adam's step as a tensor, which Megatron cannot unpickle with torch 2.16.
        validates = not args.dense
        dist_checkpointing.save(state(False), folder, validate_access_integrity=validates)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
