# SPDX-License-Identifier: Apache-2.0
"""The workload synthetic times gradient synchronization, clipping and AdamW, without a model.

On CPUs, ranks pinned to one core each communicate over gloo. Gradients are Gaussian noise.
Producing them is not timed, and scape's mask all-gather overlaps with that, as it does with a
backward pass. On GPUs, ranks communicate over NCCL. A step lasts until the whole device is idle, so
it includes the mask all-gather.

The plain dense steps call all_reduce, clip_grad_norm_ and fused AdamW. The tuned ones overlap casts
and norms with a bucketed all-reduce, and clip inside AdamW's kernel. DDP also overlaps the
all-reduce with the backward pass; "hidden" is its step if that hides all of it.

--warmup is scape's, whose staleness bound acts from step 1.5 / density on. Dense peers take 2.
"""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import scape
import torch
import torch.distributed as dist

from .memory import MIB
from .workload import Peer, Run, Workload

MAX_NORM = 1.0
BUCKET = 1 << 21  # elements per all-reduce of the tuned dense steps
GPU_BUCKET = 1 << 25  # NCCL needs longer messages to reach its bandwidth
SHIFT = 61  # elements by which each step's gradient moves through the noise
DENSE_WARMUP = 2

Step = Callable[[], None]
Method = Callable[[torch.Tensor, torch.Tensor], Step]


def plain_dense(weights: torch.Tensor, gradient: torch.Tensor, dtype: torch.dtype) -> Step:
    optimizer = torch.optim.AdamW([weights], fused=True)
    message = gradient.to(dtype)  # for float32 the gradient itself, which makes the copies no-ops

    def step() -> None:
        dist.all_reduce(message.copy_(gradient))
        gradient.copy_(message)  # the division by the ranks can go into the loss for free
        torch.nn.utils.clip_grad_norm_([weights], MAX_NORM)
        optimizer.step()

    return step


def tuned_dense(
    weights: torch.Tensor, gradient: torch.Tensor, dtype: torch.dtype, hidden: bool = False
) -> Step:
    optimizer = torch.optim.AdamW([weights], fused=True)
    divisor = gradient.new_ones(())
    optimizer.grad_scale = divisor  # as GradScaler does
    parts = gradient.view(-1).split(GPU_BUCKET if gradient.is_cuda else BUCKET)
    buckets = [(part, part.to(dtype)) for part in parts]

    def step() -> None:
        works = [
            None if hidden else dist.all_reduce(message.copy_(part), async_op=True)
            for part, message in buckets
        ]
        squares = []
        for work, (part, message) in zip(works, buckets):
            if work is not None:
                work.wait()
            part.copy_(message)
            squares.append(part.dot(part))
        norm = torch.stack(squares).sum().sqrt()
        torch.clamp(norm / MAX_NORM, min=dist.get_world_size(), out=divisor)
        optimizer.step()

    return step


PLAIN: dict[str, Method] = {
    "fp32-plain": partial(plain_dense, dtype=torch.float32),
    "bf16-plain": partial(plain_dense, dtype=torch.bfloat16),
}
TUNED: dict[str, Method] = {
    "fp32-tuned": partial(tuned_dense, dtype=torch.float32),
    "bf16-tuned": partial(tuned_dense, dtype=torch.bfloat16),
}
DENSE = PLAIN | TUNED | {"hidden": partial(tuned_dense, dtype=torch.float32, hidden=True)}


class Synthetic(Workload):
    kinds = (*DENSE, "scape")

    def __init__(self, args: argparse.Namespace, other_options: list[str]) -> None:
        super().__init__(args, other_options)
        if min(args.size, args.warmup) < 1:
            raise ValueError("--size and --warmup must be at least 1")

    @staticmethod
    def add_arguments(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--size", type=int, default=16, help="parameters / 2^20 (default: 16)")
        parser.set_defaults(steps=7, warmup=20, rounds=5)

    def default_peers(self) -> Sequence[str]:
        sparse = ("density=0.1", "density=0.1,block_length=16", "density=0.01")
        return [*DENSE, *(f"scape:{options}" for options in sparse)]

    def variants(self, folder: Path) -> Iterator[str]:
        yield f"{self.args.size << 20:,} parameters"

    def warmup(self, peer: Peer) -> int:
        return super().warmup(peer) if peer.is_scape else DENSE_WARMUP

    def baselines(self) -> Mapping[str, Sequence[str]]:
        return {"plain dense": [*PLAIN], "best dense": [*PLAIN, *TUNED]}

    def start(self, peer: Peer, device: torch.device) -> Run:
        n = self.args.size << 20
        length = n + SHIFT * (self.warmup(peer) + self.args.steps)
        noise = torch.randn(length, device=device).mul_(1e-4)
        offsets = itertools.count(0, SHIFT)
        weights = torch.nn.Parameter(noise.new_zeros(n // 1024, 1024))
        weights.grad = torch.zeros_like(weights)
        optimizer = None
        if peer.is_scape:
            options = {"ramp_steps": 0, "max_grad_norm": MAX_NORM, **peer.options}
            optimizer = scape.SparseAdamW([weights], **options)
        return Run(
            step=optimizer.step if optimizer else DENSE[peer.kind](weights, weights.grad),
            parameters=n,
            optimizer=optimizer,
            prepare=lambda: weights.grad.view(-1).copy_(noise.narrow(0, next(offsets), n)),
            input_mib=noise.nbytes / MIB,
        )


WORKLOAD = Synthetic
