# SPDX-License-Identifier: Apache-2.0
"""Trains a Llama in an asynchronous pipeline: with PACI and scape's sparse AdamW among the replicas
of each stage, or with a step per micro-batch and basis rotation.

torchrun --nproc_per_node=4 train_llama.py --stages 2
torchrun --nproc_per_node=4 train_llama.py --stages 2 --window 1 --optimizer 2nd-bilateral
"""

from __future__ import annotations

import argparse
import math
import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from llama_stage import LlamaStage, next_token_loss, untie
from paci_schedule import SchedulePACI
from stage_optimizer import OPTIMIZERS, matrix_optimizer, sparse_adamw
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.pipelining import PipelineStage
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig, LlamaForCausalLM


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is not positive")
    return int(text)


def parse(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    sources = Path(torch.nn.__file__).parent
    add("--text", type=Path, default=sources, help="a file or a folder; default: torch.nn's code")
    add("--model", help="a pretrained Llama's folder or name; default: a small new one, on bytes")
    add("--untie", action="store_true", help="trains tied embeddings as two matrices")
    add("--stages", type=positive, default=2, help="each has ranks / stages replicas")
    add("--window", type=positive, default=4, help="micro-batches per step; 1: fully asynchronous")
    add("--batch", type=positive, default=2, help="sequences per micro-batch")
    add("--context", type=positive, default=64, help="tokens per sequence")
    add("--steps", type=positive, default=100)
    add("--lr", type=float, default=3e-3, help="the peak; a pretrained model needs far less")
    add("--beta1", type=float, default=0.9)
    add("--optimizer", choices=OPTIMIZERS, default="adamw", help="only adamw's sync is sparse")
    add("--density", type=float, help="share of the parameters that adamw sends; default: 0.1")
    add("--damping", type=int, help="in place of adamw's recipe; 0: a long sparsity warm-up")
    add("--interval", type=positive, help="steps between refreshes of the bases; default: 10")
    add("--budget", choices=["uniform", "stage-aware"], help="the latter refreshes by drift")
    add("--autocast", action="store_true", help="computes in bfloat16")
    add("--recompute", action="store_true", help="activation checkpointing of each layer")
    add("--out", type=Path, help="a folder for checkpoints, which all ranks share")
    add("--save-every", type=positive, metavar="STEPS", help="default: only at the end")
    add("--resume", type=Path, metavar="CHECKPOINT", help="such as OUT/step-50")
    add("--log-every", type=positive, default=10, metavar="STEPS")
    add("--seed", type=int, default=1)
    args = parser.parse_args(argv)
    args.has_recipe = args.damping is None
    sparse = {"density": 0.1, "damping": 0}
    for name, default in {**sparse, "interval": 10, "budget": "uniform"}.items():
        if getattr(args, name) is None:
            setattr(args, name, default)
        elif not args.optimizer.endswith("adamw" if name in sparse else "lateral"):
            parser.error(f"--{name} does not apply to --optimizer {args.optimizer}")
    if args.save_every and not args.out:
        parser.error("--save-every needs --out")
    if not args.text.exists():
        parser.error(f"there is no {args.text}")
    if args.resume and not (args.resume / ".metadata").is_file():
        parser.error(f"{args.resume} is not a complete checkpoint")
    return args


def make_llama(args: argparse.Namespace) -> LlamaForCausalLM:
    torch.manual_seed(args.seed)
    if args.model:
        llama = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
    else:
        sizes = {"hidden_size": 64, "intermediate_size": 192, "num_attention_heads": 4}
        layers = max(4, args.stages)
        llama = LlamaForCausalLM(LlamaConfig(vocab_size=256, num_hidden_layers=layers, **sizes))
    if args.untie:
        untie(llama)
    if args.recompute:
        llama.gradient_checkpointing_enable({"use_reentrant": False})
    return llama


def read_tokens(args: argparse.Namespace) -> torch.Tensor:
    files = [args.text] if args.text.is_file() else sorted(args.text.rglob("*"))
    text = b"".join(p.read_bytes() for p in files if p.is_file() and p.suffix != ".pyc")
    if args.model:
        tokenizer = AutoTokenizer.from_pretrained(args.model)
        tokens = torch.tensor(tokenizer(text.decode(errors="replace"), verbose=False).input_ids)
    else:
        tokens = torch.from_numpy(np.frombuffer(bytearray(text), np.uint8))
    if len(tokens) <= args.context:
        raise ValueError(f"{args.text} has {len(tokens)} tokens, too few for --context")
    return tokens


def fixed_flags(args: argparse.Namespace) -> dict[str, Any]:
    """The flags that a resumed run cannot change."""
    return {f: getattr(args, f) for f in ("stages", "optimizer", "beta1", "interval", "budget")}


def read_run(folder: Path, args: argparse.Namespace) -> dict[str, Any]:
    """A checkpoint's step and settings. Release 0.5.0 stored only the step and the stages."""
    run = {**fixed_flags(args), "step": 0, "optimizer": "adamw", "own_pipeline_group": False}
    run["has_recipe"] = False
    dcp.load(run, checkpoint_id=folder, planner=dcp.DefaultLoadPlanner(allow_partial_load=True))
    return run


class Training:
    """One rank's stage, optimizer and data."""

    def __init__(self, args: argparse.Namespace, device: torch.device) -> None:
        replicas, rest = divmod(dist.get_world_size(), args.stages)
        if rest:
            raise ValueError(
                f"{dist.get_world_size()} ranks are no multiple of {args.stages} stages"
            )
        # Consecutive ranks form a pipeline, so that the sparse sync is what crosses machines.
        names = ("replica", "stage")
        mesh = init_device_mesh(device.type, (replicas, args.stages), mesh_dim_names=names)
        self.replica, self.index = mesh.get_coordinate()
        self.args, self.device, self.step = args, device, 0
        self.tokens = read_tokens(args)
        self.module = LlamaStage(make_llama(args), self.index, args.stages, args.autocast)
        self.module.to(device)
        stage = PipelineStage(
            self.module, self.index, args.stages, device, group=mesh.get_group("stage")
        )
        self.schedule = SchedulePACI(stage, args.window, next_token_loss)

        resumed = read_run(args.resume, args) if args.resume else {}
        self.own_pipeline_group = resumed.get("own_pipeline_group", True)
        args.has_recipe &= resumed.get("has_recipe", True)
        group = mesh.get_group("replica")
        self.optimizer = (
            sparse_adamw(args, self.module, group, self.own_pipeline_group)
            if args.optimizer == "adamw"
            else matrix_optimizer(args, self.module, group, self.index)
        )

    def batches(self, steps: range) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """They depend only on the step and the replica, so a checkpoint needs no data position."""
        args = self.args
        for step in steps:
            draw = random.Random(f"{args.seed} {step} {self.replica}").randrange
            for _ in range(args.window):
                starts = [draw(len(self.tokens) - args.context) for _ in range(args.batch)]
                rows = torch.stack([self.tokens[i : i + args.context + 1] for i in starts])
                rows = rows.long().to(self.device, non_blocking=True)
                yield rows[:, :-1].contiguous(), rows[:, 1:].contiguous()

    def train_until(self, end: int) -> None:
        """The pipeline is full in between, and empty afterwards."""
        args, steps, losses = self.args, range(self.step, end), []
        torch.manual_seed(hash((args.seed, self.step, dist.get_rank())))  # for dropout
        for loss in self.schedule.windows(self.batches(steps), len(steps)):
            warm_up = (self.step + 1) / max(1, args.steps // 10)
            decay = 0.55 + 0.45 * math.cos(math.pi * self.step / args.steps)
            for group in self.optimizer.param_groups:
                group["lr"] = args.lr * min(warm_up, decay)
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.step += 1
            if loss is not None and self.replica == 0:
                losses.append(loss)
                if self.step % args.log_every == 0 or self.step == end:
                    loss = torch.stack(losses).mean()
                    print(f"step {self.step:5}  loss {loss:.4f}\n", end="", flush=True)
                    losses.clear()

    def state(self) -> dict[str, Any]:
        return {"model": self.module, f"optimizer-{self.index}": self.optimizer}

    def save(self, folder: Path) -> None:
        run = {"step": self.step, "own_pipeline_group": self.own_pipeline_group}
        run["has_recipe"] = self.args.has_recipe
        dcp.save({**self.state(), **run, **fixed_flags(self.args)}, checkpoint_id=folder)

    def load(self, folder: Path) -> None:
        run = read_run(folder, self.args)
        for flag, value in fixed_flags(self.args).items():
            if run[flag] != value:
                raise ValueError(f"{folder} needs --{flag} {run[flag]}")
        if run["step"] >= self.args.steps:
            raise ValueError(f"{folder} is at step {run['step']}; raise --steps to go on")
        dcp.load(self.state(), checkpoint_id=folder)
        self.step = run["step"]


def train(args: argparse.Namespace, device: torch.device) -> Training:
    training = Training(args, device)
    if args.resume:
        training.load(args.resume)
    every = args.save_every or args.steps
    while training.step < args.steps:
        training.train_until(min((training.step // every + 1) * every, args.steps))
        if args.out:
            training.save(args.out / f"step-{training.step}")
    if training.replica == 0:
        drift, bound = training.schedule.max_drift, training.schedule.drift_bound
        print(f"stage {training.index}: drift {drift}, bound {bound}\n", end="", flush=True)
    return training


def main() -> None:
    args = parse()
    on_gpu = torch.cuda.device_count() >= int(os.environ.get("LOCAL_WORLD_SIZE", 1))
    device = torch.device("cpu")
    if on_gpu:
        device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", 0)))
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if on_gpu else "gloo")
    train(args, device)
    dist.barrier()  # the last stage finishes first
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
