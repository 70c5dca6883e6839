# SPDX-License-Identifier: Apache-2.0
"""Trains train.py's GPT on replicas that you start and kill by hand. First start a Lighthouse:

RUST_LOG=warn torchft_lighthouse --bind 127.0.0.1:29510 --min_replicas 1 --heartbeat_timeout_ms 2000

Then, in as many terminals as you like and at any time:

python elastic.py

Ctrl-C or `kill` makes a replica hand its state over and leave. `kill -9` and Ctrl-Z lose it.
With `--checkpoint FILE` the replicas resume from that file, and save it now and then. So does the
last one to leave. With `--micro-batches 8`, faster replicas compute more of each batch. The printed
loss is that of a replica's last micro-batch, or nan if it had none.
"""

from __future__ import annotations

import argparse
import logging
import math
import os
import secrets
import signal
import zlib
from pathlib import Path
from typing import Any

import scape
import torch
import torch.distributed as dist
from scape.integrations.torchft import Membership
from torch import nn
from train import GPT, Text, loss_of


def parse() -> argparse.Namespace:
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
    add("--lighthouse", default="http://127.0.0.1:29510")
    add("--timeout", type=float, default=30, metavar="SECONDS")
    add("--device", default="cpu", help="such as cuda:1; NCCL needs a GPU for each replica")
    add("--transport", choices=["host", "nccl"], help="for GPUs; host suits slow links")
    add("--steps", type=int, default=4000)
    add(
        "--recipe",
        choices=["recommended", "slow_links", "adaptive", "none"],
        help="default: none with --damping or --delay, else the checkpoint's, or recommended",
    )
    add("--damping", type=int, help="directions per matrix; 0 turns damping off")
    add("--delay", type=int, choices=[0, 1], help="1 sends beside the next step")
    add("--batch", type=int, default=16, help="sequences per step, of all replicas together")
    add("--micro-batches", type=int, metavar="N", help="parts of --batch, to divide by speed")
    add("--context", type=int, default=64)
    add("--width", type=int, default=64)
    add("--print-every", type=int, default=50, metavar="STEPS")
    add("--checkpoint", type=Path, metavar="FILE", help="to resume from, and to save")
    add("--save-every", type=int, default=500, metavar="STEPS")
    args = parser.parse_args()
    if args.save_every < 1:
        parser.error(f"--save-every is {args.save_every}, expected at least 1")
    if (count := args.micro_batches) is not None and (count < 1 or args.batch % count):
        parser.error(f"--micro-batches is {count}, expected a divisor of --batch {args.batch}")
    if args.checkpoint and (args.checkpoint.is_dir() or not args.checkpoint.parent.is_dir()):
        parser.error(f"--checkpoint is {args.checkpoint}, expected a file in an existing folder")
    args.recipe = args.recipe or default_recipe(args)
    return args


def default_recipe(args: argparse.Namespace) -> str:
    if args.damping is not None or args.delay is not None:
        return "none"
    if args.checkpoint and args.checkpoint.exists():
        saved = torch.load(args.checkpoint, "cpu", weights_only=True, mmap=True)
        return str(saved.get("recipe", "none"))  # up to 0.7.0, there were no recipes
    return "recommended"


def sparse_options(args: argparse.Namespace) -> dict[str, Any]:
    flags = {"damping": args.damping, "delay": args.delay, "transport": args.transport}
    options = {"lr": 3e-3, **{name: value for name, value in flags.items() if value is not None}}
    if args.recipe != "none":
        options["recipe"] = args.recipe
        options["lr"] *= 2 if args.recipe == "slow_links" else 1
    elif not args.damping:
        options.update(damping=0, ramp_steps=100)
    return options


def fingerprint(model: nn.Module) -> str:
    weights = nn.utils.parameters_to_vector(model.parameters()).detach().cpu()
    return f"{zlib.crc32(weights.numpy().tobytes()):08x}"


def resume(path: Path, parts: dict[str, Any]) -> None:
    saved = torch.load(path, map_location="cpu", weights_only=True)
    for name, part in parts.items():
        part.load_state_dict(saved[name])
    print(f"loaded step {saved['step']} from {path}", flush=True)


def save(path: Path, parts: dict[str, Any], member: Membership, recipe: str) -> None:
    """All replicas call it, and the first one writes."""
    parts["optimizer"].consolidate_state_dict()
    if member.rank != 0:
        return
    state = {name: part.state_dict() for name, part in parts.items()}
    temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}")
    with temporary.open("wb") as file:
        torch.save({"step": member.step, "recipe": recipe, **state}, file)
        file.flush()
        os.fsync(file.fileno())
    # Replicas that this one does not reach may have saved, even while it was writing.
    if (
        path.exists()
        and torch.load(path, "cpu", weights_only=True, mmap=True)["step"] > member.step
    ):
        temporary.unlink()
        print(f"{path} has a later step than {member.step}, and is kept", flush=True)
        return
    temporary.replace(path)
    print(f"saved step {member.step} to {path}", flush=True)


def leave_on_signals(member: Membership) -> None:
    def leave(*_: object) -> None:
        member.leave()
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.write(2, b"leaving; a further Ctrl-C ends this replica at once, and loses its state\n")

    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, leave)


def main() -> None:
    args = parse()
    logging.basicConfig(format="%(message)s")
    logging.getLogger("scape").setLevel(logging.INFO)
    torch.set_num_threads(1)  # several replicas may share this machine
    device = torch.device(args.device)
    if device.type == "cuda":
        device = torch.device("cuda", device.index or 0)
        torch.cuda.set_device(device)

    # The default group is this replica, which has one rank and so needs no network.
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    backend, gpu = ("nccl", device) if device.type == "cuda" else ("gloo", None)
    dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1, device_id=gpu)

    model = GPT(args.context, layers=2, width=args.width, heads=4).to(device)
    text = Text(args.text, args.context, 0, device)
    options = sparse_options(args)
    optimizer = scape.SparseAdamW(model.parameters(), model=model, max_grad_norm=1.0, **options)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda t: min((t + 1) / 50, 0.55 + 0.45 * math.cos(math.pi * t / args.steps))
    )
    parts = {"model": model, "optimizer": optimizer, "schedule": schedule}
    if args.checkpoint and args.checkpoint.exists():
        resume(args.checkpoint, parts)
    run = f"elastic.py with {args.steps} steps of {args.batch} sequences"
    if args.micro_batches:
        run += f" in {args.micro_batches} micro-batches"
    member = Membership(optimizer, args.lighthouse, run=run, timeout=args.timeout, state=[schedule])
    leave_on_signals(member)

    for step in member.steps(args.steps):
        # The step alone decides the global batch, whatever the number of replicas.
        text.random.manual_seed(step)
        batch = text.batch(args.batch, text.train)
        with member.attempt():
            loss = torch.tensor(math.nan)
            if args.micro_batches:
                inputs, labels = (part.chunk(args.micro_batches) for part in batch)
                for i in optimizer.micro_batches(args.micro_batches):
                    loss = loss_of(model, (inputs[i], labels[i]))
                    loss.backward()
            elif member.rank < args.batch:  # or there are more replicas than sequences
                tokens, targets = (part[member.rank :: member.size] for part in batch)
                loss = loss_of(model, (tokens, targets))
                (loss * len(tokens) * member.size / args.batch).backward()
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            if (step + 1) % args.print_every == 0:
                print(
                    f"step {step + 1:5}  replica {member.rank} of {member.size}  "
                    f"loss {loss.item():.3f}  weights {fingerprint(model)}",
                    flush=True,
                )
            if args.checkpoint and (step + 1) % args.save_every == 0 and step + 1 < args.steps:
                save(args.checkpoint, parts, member, args.recipe)

    if args.checkpoint and member.group is not None:
        save(args.checkpoint, parts, member, args.recipe)
    if member.group is None:
        print("left")
    elif member.left:
        unsaved = "" if args.checkpoint else "; nothing is saved without --checkpoint"
        print(f"left as one of the last, at step {member.step}{unsaved}")
    else:
        print(f"finished with weights {fingerprint(model)}", flush=True)
    member.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
