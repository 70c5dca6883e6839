# SPDX-License-Identifier: Apache-2.0
"""The workload layers measures the time and memory that data parallelism adds to whole steps.

Each layer is a 1024 x 1024 matrix and sleeps in place of computing, as if on an accelerator, so
communication can overlap with it. Its gradient is Gaussian noise. "alone" is the forward and
backward pass; the other peers add synchronization, clipping and AdamW. DDP uses
gradient_as_bucket_view, clip_grad_norm_ and fused AdamW; "ddp-bf16" adds the bfloat16 hook, and
"ddp-zero" shards AdamW's state (ZeRO-1). With bfloat16 weights, "ddp" has bfloat16 moments, and
"ddp-masters" keeps float32 moments and master weights, as scape does. scape runs at 10 % density.
"ddp-defaults" has no bucket views, like the README's script. "ddp-muon" has torch's Muon, and
scape's option muon=True takes SparseMuon.

Steps run back to back, so work that one leaves running delays the next. Memory includes weights and
gradients. On CPUs, ranks pinned to one core each communicate over gloo. On GPUs, ranks communicate
over NCCL, and a layer is a kernel that spins in one thread.

--warmup is scape's, whose staleness bound acts from step 1.5 / density on. Dense peers take 3.
Damping refreshes its bases more often until step 256. With --steady, damped peers first take these
steps without sleeping.

A peer such as scape:recipe=recommended runs without its recipe's sparsity warm-up, so that its
steps are steady. With --time-ramp, it first runs that warm-up, which is timed as a whole.

With --micro-batches, a step has so many passes on all ranks together, and --speeds divides each
rank's sleep. scape then calls micro_batches(), unless it gets the option divided=False. DDP has
equal batches. "alone", "ddp-divided" and "ddp-bf16-divided" have the best fixed division.
"""

from __future__ import annotations

import argparse
import itertools
import math
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from scape._step.division import divide

from . import memory, peers
from .peers import DDP, DEFAULTS, DIVIDED, HOOK, MASTERS, MUON, SCAPE, ZERO
from .table import ALONE, Ramp
from .timing import time_steps
from .workload import Peer, Run, Workload

SIDE = 1024
LAYER = SIDE * SIDE  # parameters
DENSE_WARMUP = 3
EARLY_STEPS = 256  # of damping
ADAPTING_STEPS = 10  # between a change of speeds and the timed steps
LAYER_MS = {"cpu": 24.0, "cuda": 0.25}  # the latter: 16384 tokens at 400 TFLOP/s
DDP_BUCKET_MIB = {"cpu": 8, "cuda": 128}  # NCCL needs longer messages to reach its bandwidth


def sleeper(device: torch.device) -> Callable[[float], None]:
    """A function that keeps the device's stream, or on a CPU the caller, idle for some seconds."""
    if device.type == "cpu":
        return time.sleep
    cycles = 10**8
    start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    torch.cuda._sleep(cycles)  # raises the clock rate
    start.record()
    torch.cuda._sleep(cycles)
    end.record()
    end.synchronize()
    rate = 1e3 * cycles / start.elapsed_time(end)
    return lambda seconds: torch.cuda._sleep(int(rate * seconds))


class Model(torch.nn.Module):  # type: ignore[misc]
    def __init__(
        self,
        layers: int,
        layer_ms: float,
        device: torch.device,
        dtype: torch.dtype = torch.float32,
        rows: int = SIDE,  # of each layer, at most SIDE
    ) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(
            torch.full((rows, SIDE), 0.1, device=device, dtype=dtype) for _ in range(layers)
        )
        self.rows = rows
        self.noise = torch.randn(2 * LAYER, device=device, dtype=dtype).mul_(1e-4)
        self.random = random.Random(dist.get_rank())
        self.sleep = sleeper(device)
        self.forward_seconds = 1e-3 * layer_ms / 3

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for weight in self.weights:
            x = Layer.apply(x, weight, self)
        return x


class Layer(torch.autograd.Function):  # type: ignore[misc]
    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, _weight: torch.Tensor, model: Model) -> torch.Tensor:
        ctx.model = model
        model.sleep(model.forward_seconds)
        return x.clone()

    @staticmethod
    def backward(ctx: Any, dy: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, None]:
        model = ctx.model
        model.sleep(2 * model.forward_seconds)
        noise = model.noise.narrow(0, model.random.randrange(LAYER), model.rows * SIDE)
        return dy, noise.view(-1, SIDE).clone(), None


def pass_early_steps(
    model: Model, optimizer: torch.optim.Optimizer, step: Callable[[], None], saved: Path
) -> None:
    """A peer's first round takes them without sleeping, and its later rounds load that state."""
    if saved.exists():
        optimizer.load_state_dict(torch.load(saved, mmap=True))
        return
    sleep, model.sleep = model.sleep, lambda _: None
    for _ in range(EARLY_STEPS):
        step()
    model.sleep = sleep
    torch.save(optimizer.state_dict(), saved)


class Layers(Workload):
    kinds = (ALONE, DDP, DEFAULTS, HOOK, MASTERS, ZERO, MUON, DDP + DIVIDED, HOOK + DIVIDED, SCAPE)
    imports = ("torch.distributed.optim",)

    def __init__(self, args: argparse.Namespace) -> None:
        super().__init__(args)
        if min(args.size, args.warmup) < 1:
            raise ValueError("--size and --warmup must be at least 1")
        self.layer_ms = LAYER_MS[args.device] if args.layer_ms is None else args.layer_ms
        if not 0 <= self.layer_ms < math.inf:
            raise ValueError("--layer-ms must be finite and at least 0")
        self.dtype = getattr(torch, getattr(args, "dtype", "float32"))
        self.is_steady = getattr(args, "steady", False)
        self.times_ramp = getattr(args, "time_ramp", False)
        self.count = getattr(args, "micro_batches", None)
        self.speeds = getattr(args, "speeds", None) or [1.0] * args.ranks
        self.earlier_speeds = getattr(args, "earlier_speeds", None) or self.speeds
        for speeds in self.speeds, self.earlier_speeds:
            if len(speeds) != args.ranks or not all(0 < speed < math.inf for speed in speeds):
                raise ValueError(f"the speeds must be {args.ranks} positive numbers")
        if self.count is not None and self.count < args.ranks:
            raise ValueError("--micro-batches must be at least --ranks")
        if self.earlier_speeds != self.speeds and args.warmup <= ADAPTING_STEPS:
            raise ValueError(f"--earlier-speeds needs a --warmup above {ADAPTING_STEPS}")
        if self.times_ramp and args.peers and not any(p.setting("ramp_steps") for p in args.peers):
            raise ValueError("--time-ramp needs a peer with a recipe or ramp_steps")

    @staticmethod
    def add_arguments(parser: argparse.ArgumentParser) -> None:
        add = parser.add_argument
        add("--size", type=int, default=16, help="layers, or parameters / 2^20 (default: 16)")
        add("--layer-ms", type=float, help="forward and backward (default: 24; on GPUs 0.25)")
        add("--dtype", choices=["float32", "bfloat16"], default="float32", help="of the weights")
        add("--steady", action="store_true", help=f"skip damping's first {EARLY_STEPS} steps")
        add("--time-ramp", action="store_true", help="also time scape's sparsity warm-up")
        add("--micro-batches", type=int, help="of all ranks together (default: one per rank)")
        add("--speeds", type=float, nargs="+", help="one per rank (default: 1)")
        earlier = f"until {ADAPTING_STEPS} steps before the timed ones"
        add("--earlier-speeds", type=float, nargs="+", help=earlier)
        parser.set_defaults(steps=9, warmup=18, rounds=3)

    def default_peers(self) -> Sequence[str]:
        overlapped = f"{SCAPE}:overlap_backward=True"
        further = [f"{overlapped},{option}" for option in ("residual_dtype=bfloat16", "delay=1")]
        needless = MASTERS if self.dtype == torch.float32 else HOOK
        kinds = (kind for kind in self.kinds if kind not in (needless, DEFAULTS))
        kinds = (kind for kind in kinds if self.count or not kind.endswith(DIVIDED))
        return [*kinds, overlapped, *further, f"{SCAPE}:recipe=recommended"]

    def title(self) -> str:
        size = self.args.size
        title = f"{size * LAYER:,} parameters, {size * self.layer_ms:g} ms of sleep per"
        if self.count is None:
            return f"{title} step"
        least = self.count * size * self.layer_ms / sum(self.speeds)
        return f"{title} micro-batch at speed 1; the summed speeds allow {least:.0f} ms per step"

    def warmup(self, peer: Peer) -> int:
        return super().warmup(peer) if peer.is_scape else DENSE_WARMUP

    def passes(self, peer: Peer, training: peers.Training) -> Iterator[object]:
        """Yields once for each of this rank's backward passes in a step."""
        if self.count is None:
            yield None
        elif peer.is_scape and training.optimizer and peer.options.get("divided", True):
            yield from training.optimizer.micro_batches(self.count)
        else:
            is_divided = peer.kind == ALONE or peer.kind.endswith(DIVIDED)
            speeds = self.speeds if is_divided else [1] * len(self.speeds)
            own = divide(self.count, speeds, least=[1] * len(speeds))[dist.get_rank()]
            syncs = training.optimizer if peer.is_scape else training.module
            for _ in range(own - 1):
                with getattr(syncs, "no_sync", nullcontext)():
                    yield None
            yield None

    def start(self, peer: Peer, device: torch.device) -> Run:
        memory.keep_freed_memory()
        model = Model(self.args.size, self.layer_ms, device, self.dtype)
        ramp_steps = (peer.setting("ramp_steps") or 0) if self.times_ramp else 0
        sparse = {"ramp_steps": ramp_steps}
        training = peers.training_of(model, peer, sparse, DDP_BUCKET_MIB[device.type])

        seconds, steps = model.forward_seconds, itertools.count()

        def step() -> None:
            is_early = next(steps) < self.warmup(peer) - ADAPTING_STEPS
            speed = (self.earlier_speeds if is_early else self.speeds)[dist.get_rank()]
            model.forward_seconds = seconds / speed
            for _ in self.passes(peer, training):
                training.module(torch.ones(1, device=device, requires_grad=True)).sum().backward()
            training.update()
            (training.optimizer if training.optimizer and peer.is_scape else model).zero_grad()

        def note() -> str:
            report = training.optimizer.report() if training.optimizer and peer.is_scape else {}
            own = report.get(f"micro_batches_{dist.get_rank()}")
            return "" if own is None else f"{own} micro-batches"

        noise_mib = model.noise.nbytes / memory.MIB
        run = Run(step, self.args.size * LAYER, training.optimizer, note=note, input_mib=noise_mib)
        if ramp_steps:
            run.ramp = Ramp(ramp_steps, time_steps(run, ramp_steps, device))
        if self.is_steady and training.optimizer and peer.setting("damping"):
            saved = self.folder / f"{peer.name} {dist.get_rank()}"
            pass_early_steps(model, training.optimizer, step, saved)
        steps = itertools.count()
        return run


WORKLOAD = Layers
