# SPDX-License-Identifier: Apache-2.0
"""The workload pretrained fine-tunes a language model for a few whole steps on CPUs.

Ranks pinned to one core each communicate over gloo. Every peer sees the same batches of torch.nn's
sources. "alone" is the forward and backward pass. DDP uses clip_grad_norm_, fused AdamW and, except
with its defaults, gradient_as_bucket_view. With bfloat16 weights that AdamW has bfloat16 moments
and loses small updates, so it also runs on float32 master weights, which is what scape does.
--warmup is also scape's ramp_steps.

opt.memory() is compared with the growth of resident memory beyond weights and gradients.

Needs glibc and transformers.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers
from transformers import AutoModelForCausalLM, AutoTokenizer

from . import peers
from .memory import MIB, used_mib
from .peers import DDP, DEFAULTS, HOOK, MASTERS, SCAPE
from .table import ALONE
from .workload import Peer, Run, Workload

ADAMW: dict[str, Any] = {"lr": 2e-5, "betas": (0.9, 0.95), "weight_decay": 0.01}
PEERS = {"float32": (ALONE, DDP, DEFAULTS, HOOK, SCAPE), "bfloat16": (ALONE, DDP, MASTERS, SCAPE)}


def tokenize(args: argparse.Namespace) -> torch.Tensor:
    """Returns tokens by step, rank, sequence and position. The last step's are held out."""
    shape = torch.Size([args.warmup + args.steps + 1, args.ranks, args.batch, args.context])
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    tokens: list[int] = []
    for file in sorted(Path(torch.nn.__file__).parent.rglob("*.py")):
        tokens += tokenizer.encode(file.read_text(encoding="utf-8"), verbose=False)
        if len(tokens) >= shape.numel():
            return torch.tensor(tokens[: shape.numel()]).view(shape)
    raise SystemExit(f"the run needs {shape.numel()} tokens and the text has {len(tokens)}")


def live_mib() -> float:
    """Resident memory without the freed blocks that malloc keeps."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    return used_mib(torch.device("cpu"))


class Pretrained(Workload):
    kinds = peers.KINDS
    imports = ("transformers.modeling_utils", "transformers.models.auto.modeling_auto")
    folder: Path
    dtype: str

    def __init__(self, args: argparse.Namespace, other_options: list[str]) -> None:
        super().__init__(args, other_options)
        if min(args.batch, args.warmup) < 1 or args.context < 2:
            raise ValueError("--batch and --warmup must be at least 1, and --context at least 2")
        if args.density is not None and not 0 < args.density <= 1:
            raise ValueError("--density must be more than 0 and at most 1")
        if args.device != "cpu":
            raise ValueError("this workload runs on CPUs only")

    @staticmethod
    def add_arguments(parser: argparse.ArgumentParser) -> None:
        add = parser.add_argument
        add("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a name or a folder")
        add("--dtypes", nargs="+", choices=list(PEERS), default=list(PEERS), help="of the weights")
        add("--density", type=float, help="scape's (default: 0.1, or that of a peer's recipe)")
        add("--batch", type=int, default=1, help="sequences per rank (default: 1)")
        add("--context", type=int, default=64, help="tokens per sequence (default: 64)")
        parser.set_defaults(steps=3, warmup=2)

    def default_peers(self) -> Sequence[str]:
        return PEERS[self.dtype]

    def variants(self, folder: Path) -> Iterator[str]:
        transformers.logging.disable_progress_bar()
        self.folder = folder  # the emulated hosts cannot reach the model hub
        torch.save(tokenize(self.args), folder / "tokens.pt")
        model = AutoModelForCausalLM.from_pretrained(self.args.model, dtype="auto")
        model.save_pretrained(folder / "model")
        title = f"{self.args.model}, {model.num_parameters():,} parameters"
        del model
        for dtype in self.args.dtypes:
            self.dtype = dtype
            yield f"{title} in {dtype}"

    def start(self, peer: Peer, device: torch.device) -> Run:
        transformers.logging.disable_progress_bar()
        *batches, held_out = torch.load(self.folder / "tokens.pt")[:, dist.get_rank()]
        model = AutoModelForCausalLM.from_pretrained(self.folder / "model", dtype=self.dtype)
        for p in model.parameters():
            p.data = p.data.clone()  # weights that map the file would not count as memory

        def loss(module: torch.nn.Module, tokens: torch.Tensor) -> torch.Tensor:
            return module(input_ids=tokens, labels=tokens, use_cache=False).loss

        def evaluate() -> float:
            with torch.no_grad():
                value = float(loss(model.eval(), held_out))
            model.train()
            return value

        first_loss = evaluate()
        loss(model, batches[0]).backward()
        with_gradients = live_mib()
        model.zero_grad()
        live_mib()
        sparse = {"ramp_steps": self.args.warmup}
        if self.args.density is not None:
            sparse["density"] = self.args.density
        training = peers.training_of(model, peer, ADAMW, sparse)
        tokens = itertools.cycle(batches)

        def step() -> None:
            model.zero_grad()
            loss(training.module, next(tokens)).backward()
            training.update()

        def note() -> str:
            if training.optimizer is None or not peer.is_scape:
                return ""
            reported = {name: size / MIB for name, size in training.optimizer.memory().items()}
            total, grown = sum(reported.values()), live_mib() - with_gradients
            parts = ", ".join(f"{name} {mib:.0f}" for name, mib in reported.items())
            return (
                f"loss before training {first_loss:.3f}; opt.memory() {total:.0f} MiB ({parts}), "
                f"measured {grown:.0f} MiB: {total / grown - 1:+.1%}"
            )

        return Run(step, model.num_parameters(), training.optimizer, loss=evaluate, note=note)


WORKLOAD = Pretrained
