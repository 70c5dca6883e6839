# SPDX-License-Identifier: Apache-2.0
"""Trains a small GPT on the bytes of any text, one process per rank:

torchrun --nproc_per_node=4 train.py book.txt

The log has the bytes that a rank received in its steps, in the mean over ranks; see traffic.py.
"""

from __future__ import annotations

import argparse
import contextlib
import csv
import math
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from traffic import Traffic

import scape

OPTIMIZERS = ["ddp-adamw", "ddp-adamw-bf16", "ddp-adamw-powersgd", "scape-adamw", "scape-adams"]
WIRES = ["float4", "ternary", "float8", "bfloat16", "float32"]
RECIPES = ["recommended", "slow_links", "adaptive", "none"]
# These flags replace the default recipe, and override a recipe that --recipe names.
SCHEDULE = "damping", "delay", "ramp_steps", "ramp_power"


def parse(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add(
        "text",
        nargs="?",
        type=Path,
        default=Path(nn.__file__).parent,
        help="a file, or a folder of them; torch.nn's sources by default",
    )
    add(
        "--optimizer",
        choices=[*OPTIMIZERS, "alone"],
        default="scape-adamw",
        help="alone: AdamW without communication, for the time that a step needs at least",
    )
    add(
        "--recipe",
        choices=RECIPES,
        help="scape's settings, which other flags override; give slow_links twice the --lr. "
        "Default: recommended, but none for scape-adams, at --density 1, or with --damping, "
        "--delay or a --ramp flag",
    )
    add("--density", type=float, help="share of the parameters that scape sends; default: 0.1")
    add("--damping", type=int, help="directions per matrix; without a recipe, no warm-up then")
    add("--delay", type=int, choices=[0, 1], help="1 sends beside the next step")
    add("--transport", choices=["host", "nccl"], help="for GPUs; with host, ranks may share one")
    add("--steps", type=int, default=400)
    add("--ramp-steps", type=int, help="default, undamped: 1/4 of the steps; below 3 %% half")
    add("--ramp-power", type=float, help="undamped, use 0.5 with 3/4 of the steps")
    add("--wire", choices=WIRES)
    add("--block-length", type=int, choices=[1, 8, 16], help="of block top-k")
    add(
        "--ranks-per-node",
        type=lambda text: int(text) if text.isdigit() else text,
        help="a number or auto: scape syncs densely within a node and sparsely between nodes",
    )
    add("--seconds", type=float, default=math.inf, help="stops then, if the steps take longer")
    add("--lr", type=float, default=1e-3)
    add("--beta1", type=float, default=0.9)
    add("--batch", type=int, default=4, help="sequences per rank and micro-batch")
    add("--accumulate", type=int, default=1, help="micro-batches per step")
    add(
        "--micro-batches",
        type=int,
        metavar="N",
        help="per step of all ranks together, divided by their speeds; replaces --accumulate",
    )
    add("--context", type=int, default=128)
    add("--layers", type=int, default=4)
    add("--width", type=int, default=128)
    add("--heads", type=int, default=4)
    add("--evaluate-every", type=int, default=50, metavar="STEPS")
    add("--seed", type=int, default=1)
    add("--out", type=Path, help="a CSV file for the log")
    args = parser.parse_args(argv)
    if (args.damping or args.delay) and not args.optimizer.startswith("scape"):
        parser.error("--damping and --delay need one of scape's optimizers")
    if args.recipe not in (None, "none") and not args.optimizer.startswith("scape"):
        parser.error("--recipe needs one of scape's optimizers")
    if args.recipe is None:
        has_chosen = args.density == 1 or any(getattr(args, name) is not None for name in SCHEDULE)
        args.recipe = "none" if has_chosen or args.optimizer != "scape-adamw" else "recommended"
    if args.micro_batches is not None:
        if args.micro_batches < 1:
            parser.error(f"--micro-batches is {args.micro_batches}, expected at least 1")
        if not args.optimizer.startswith("scape"):
            parser.error("--micro-batches needs one of scape's optimizers")
        if args.accumulate != 1:
            parser.error("--micro-batches replaces --accumulate; pass only one of them")
    return args


class GPT(nn.Module):
    def __init__(self, context: int, layers: int, width: int, heads: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(256, width)
        self.positions = nn.Embedding(context, width)
        order = {"batch_first": True, "norm_first": True}
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(width, heads, 4 * width, 0.0, "gelu", **order)
            for _ in range(layers)
        )
        self.norm = nn.LayerNorm(width)
        for embedding in (self.tokens, self.positions):
            nn.init.normal_(embedding.weight, std=0.02)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = self.tokens(tokens) + self.positions.weight
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.shape[1], tokens.device)
        for layer in self.layers:
            x = layer(x, src_mask=mask, is_causal=True)
        return self.norm(x) @ self.tokens.weight.T  # the same matrix reads and writes


class Text:
    """Sequences at random places of a text; the first tenth is for evaluation."""

    def __init__(self, path: Path, context: int, seed: int, device: torch.device) -> None:
        files = [path] if path.is_file() else sorted(path.rglob("*.*"))
        files = [p for p in files if p.is_file() and p.suffix != ".pyc"]
        text = bytearray(b"".join(p.read_bytes() for p in files))
        data = torch.frombuffer(text, dtype=torch.uint8)
        self.train, self.held_out = data[len(data) // 10 :], data[: len(data) // 10]
        self.context, self.device = context, device
        self.random = torch.Generator().manual_seed(seed)

    def batch(self, size: int, data: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Tokens, and those that come next."""
        starts = torch.randint(len(data) - self.context, (size, 1), generator=self.random)
        chosen = data[starts + torch.arange(self.context + 1)].long().to(self.device)
        return chosen[:, :-1], chosen[:, 1:]


def sparse_options(args: argparse.Namespace) -> dict[str, object]:
    """The recipe, and the options of scape that flags have set."""
    names = *SCHEDULE, "density", "wire", "block_length", "ranks_per_node", "transport"
    given = {name: value for name in names if (value := getattr(args, name)) is not None}
    if args.recipe != "none":
        return {"recipe": args.recipe, **given}
    if args.damping:
        return given
    ramp_steps = args.steps // (4 if args.density is None or args.density >= 0.03 else 2)
    return {"damping": 0, "ramp_steps": ramp_steps, **given}


def make_optimizer(
    model: nn.Module, args: argparse.Namespace
) -> tuple[nn.Module, torch.optim.Optimizer]:
    """The module to call, and what trains it."""
    groups = [
        {"params": [p for p in model.parameters() if p.dim() > 1], "weight_decay": 0.1},
        {"params": [p for p in model.parameters() if p.dim() < 2], "weight_decay": 0.0},
    ]
    betas = args.beta1, 0.95
    if args.optimizer.startswith("scape"):
        kind = scape.SparseAdamW if args.optimizer == "scape-adamw" else scape.SparseAdamS
        sparse = sparse_options(args)
        return model, kind(groups, args.lr, betas, model=model, max_grad_norm=1.0, **sparse)

    adamw = torch.optim.AdamW(groups, args.lr, betas, fused=True)
    if args.optimizer == "alone":
        return model, adamw
    power_sgd = args.optimizer == "ddp-adamw-powersgd"
    # With several buckets the hook's messages may overtake each other over gloo.
    ddp = DistributedDataParallel(
        model, gradient_as_bucket_view=True, bucket_cap_mb=10_000 if power_sgd else None
    )
    if args.optimizer == "ddp-adamw-bf16":
        # Builds of torch without CUDA refuse it by its name, though gloo can do it.
        ddp.register_comm_hook(
            None, lambda _, bucket: default_hooks.bf16_compress_hook(None, bucket)
        )
    elif power_sgd:
        state = powerSGD_hook.PowerSGDState(
            None, matrix_approximation_rank=4, start_powerSGD_iter=10
        )
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return ddp, adamw


def loss_of(module: nn.Module, batch: tuple[torch.Tensor, torch.Tensor]) -> torch.Tensor:
    return nn.functional.cross_entropy(module(batch[0]).flatten(0, 1), batch[1].flatten())


class Training:
    """One rank's model, data and optimizer."""

    def __init__(self, args: argparse.Namespace, device: torch.device) -> None:
        torch.manual_seed(args.seed)
        self.args = args
        self.network = GPT(args.context, args.layers, args.width, args.heads).to(device)
        self.text = Text(args.text, args.context, 1000 * args.seed + dist.get_rank(), device)
        self.held_out = [self.text.batch(args.batch, self.text.held_out) for _ in range(16)]
        if args.micro_batches:  # All ranks draw the same global batches.
            self.text.random.manual_seed(args.seed)
        self.model, self.optimizer = make_optimizer(self.network, args)
        self.schedule = torch.optim.lr_scheduler.LambdaLR(
            self.optimizer,
            lambda t: min((t + 1) / 50, 0.55 + 0.45 * math.cos(math.pi * t / args.steps)),
        )

    def step(self) -> None:
        args, model, text = self.args, self.model, self.text
        if args.micro_batches:
            batch = text.batch(args.micro_batches * args.batch, text.train)
            tokens, targets = (part.split(args.batch) for part in batch)
            for i in self.optimizer.micro_batches(args.micro_batches):
                loss_of(model, (tokens[i], targets[i])).backward()
        else:
            syncs = self.optimizer if args.optimizer.startswith("scape") else model
            for micro_batch in range(args.accumulate):
                no_sync = micro_batch < args.accumulate - 1 and args.optimizer != "alone"
                with syncs.no_sync() if no_sync else contextlib.nullcontext():
                    loss = loss_of(model, text.batch(args.batch, text.train))
                    (loss / args.accumulate).backward()
        if not args.optimizer.startswith("scape"):
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        self.optimizer.step()
        self.schedule.step()
        self.optimizer.zero_grad()

    @torch.no_grad()
    def validation_loss(self) -> float:
        return torch.stack([loss_of(self.network, batch) for batch in self.held_out]).mean().item()


def main() -> None:
    args = parse()
    gpus = torch.cuda.device_count()
    has_own_gpu = gpus >= int(os.environ.get("LOCAL_WORLD_SIZE", 1))
    on_gpu = has_own_gpu or (gpus > 0 and args.transport == "host")
    device = torch.device("cpu")
    if on_gpu:
        device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", 0)) % gpus)
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if has_own_gpu else "gloo")
    training = Training(args, device)
    if args.transport and dist.get_rank() == 0:
        print(f"training on {device.type}, with the transport {args.transport}")

    log = []
    seconds, traffic = 0.0, Traffic()
    for t in [*range(0, args.steps, args.evaluate_every), args.steps]:
        own = [training.validation_loss(), seconds, traffic.received]
        mean = torch.tensor(own, dtype=torch.float64, device=device)
        dist.all_reduce(mean)
        loss_value, elapsed, received = (mean / dist.get_world_size()).tolist()
        log.append({"step": t, "seconds": elapsed, "bytes": received, "loss": loss_value})
        if dist.get_rank() == 0:
            print(f"step {t:5}  {elapsed:7.1f} s  {received / 1e6:9.1f} MB  loss {loss_value:.4f}")
        if elapsed > args.seconds:
            break
        with traffic:
            start = time.perf_counter()
            for _ in range(min(args.evaluate_every, args.steps - t)):
                training.step()
            if args.optimizer.startswith("scape"):
                training.optimizer.deliver()  # the log is to have the last step's changes and bytes
            if on_gpu:
                torch.cuda.synchronize()
            seconds += time.perf_counter() - start

    if args.out and dist.get_rank() == 0:
        with args.out.open("w", newline="") as file:
            writer = csv.DictWriter(file, log[0])
            writer.writeheader()
            writer.writerows(log)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
