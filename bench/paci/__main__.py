# SPDX-License-Identifier: Apache-2.0
"""Compares the PACI example with torch's Schedule1F1B, on CPUs, with a process per stage.

throughput: stages that sleep, as a fraction of what a pipeline without bubbles would reach. The
    time includes filling and draining the pipeline.
memory: each stage's peak resident memory, above what its process had before it made the Llama.

Both schedules get the same model and scape's AdamW.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import json
import os
import tempfile
import time
from collections.abc import Callable
from itertools import repeat
from pathlib import Path
from typing import Any

import scape
import torch
import torch._dynamo  # optimizers import it, which would take seconds on each rank
import torch.distributed as dist
from llama_stage import LlamaStage, next_token_loss
from paci_schedule import SchedulePACI
from torch import nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from transformers import LlamaConfig, LlamaForCausalLM

from bench.step import memory

CPU = torch.device("cpu")
SCHEDULES = ("Schedule1F1B", "PACI")
VOCABULARY = 256


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m bench.paci",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--parts", nargs="+", choices=["throughput", "memory"], default=["throughput", "memory"])
    add("--stages", type=int, default=4)
    add("--windows", type=int, nargs="+", default=[4, 8], help="micro-batches per step")
    add("--micro-batches", type=int, default=96, help="of a timed run")
    add("--forward-ms", type=float, default=300, help="a backward pass sleeps twice as long")
    add("--width", type=int, default=256, help="of the Llama, which has two layers per stage")
    add("--tokens", type=int, default=512, help="of the Llama's micro-batch")
    args = parser.parse_args()
    for window in args.windows:
        if window < args.stages:
            parser.error("Schedule1F1B needs windows of at least --stages")
        if "throughput" in args.parts and args.micro_batches % window:
            parser.error(f"--micro-batches is no multiple of the window {window}")
    return args


class Sleeper(nn.Linear):  # type: ignore[misc]
    def __init__(self, seconds: float) -> None:
        super().__init__(VOCABULARY, VOCABULARY)
        self.seconds = seconds

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        time.sleep(self.seconds)
        output = super().forward(x)
        output.register_hook(lambda _: time.sleep(2 * self.seconds))
        return output


def trainer(
    name: str, module: nn.Module, window: int, inputs: torch.Tensor, targets: torch.Tensor
) -> Callable[[int], None]:
    """Returns a function that takes so many steps, on one micro-batch over and over."""
    stage = PipelineStage(module, dist.get_rank(), dist.get_world_size(), CPU)
    alone, _ = dist.new_subgroups(1)
    optimizer = scape.SparseAdamW(module.parameters(), ramp_steps=0, process_group=alone)

    def step() -> None:
        optimizer.step()
        optimizer.zero_grad()

    def with_paci(steps: int) -> None:
        for _ in paci.windows(repeat((inputs, targets)), steps):
            step()

    def with_flush(steps: int) -> None:
        data = {"arg_mbs": [(inputs,)] * window, "target_mbs": [targets] * window}
        for _ in range(steps):
            flush.step(**data, return_outputs=False)
            step()

    if name == "PACI":
        paci = SchedulePACI(stage, window, next_token_loss)
        return with_paci
    flush = Schedule1F1B(stage, window, next_token_loss)
    return with_flush


def throughput(args: argparse.Namespace, name: str, window: int) -> float:
    module, targets = Sleeper(0), torch.zeros(1, 4, dtype=torch.long)
    train = trainer(name, module, window, torch.randn(1, 4, VOCABULARY), targets)
    train(1)
    module.seconds = args.forward_ms / 1000
    dist.barrier()
    start = time.perf_counter()
    train(args.micro_batches // window)
    dist.barrier()
    return float(args.micro_batches * 3 * module.seconds / (time.perf_counter() - start))


def llama_trainer(name: str, window: int, width: int, length: int) -> Callable[[int], None]:
    stages, tokens = dist.get_world_size(), torch.randint(VOCABULARY, (1, length))
    sizes = {"hidden_size": width, "intermediate_size": 3 * width, "num_attention_heads": 4}
    config = LlamaConfig(vocab_size=VOCABULARY, num_hidden_layers=2 * stages, **sizes)
    module = LlamaStage(LlamaForCausalLM(config), dist.get_rank(), stages)
    return trainer(name, module, window, tokens, tokens)


def peak_memory(args: argparse.Namespace, name: str, window: int) -> tuple[float, float]:
    """MiB between steps (weights and the optimizer's state), and at the peak."""
    # Freed tensors go back to the system at once, so that resident memory follows the live ones.
    ctypes.CDLL(None).mallopt(memory.M_MMAP_THRESHOLD, 16 << 10)
    llama_trainer(name, window, width=16, length=16)(1)  # loads the code
    gc.collect()
    before = memory.used_mib(CPU)
    train = llama_trainer(name, window, args.width, args.tokens)
    gc.collect()
    memory.reset_peak(CPU)
    train(3)
    return memory.used_mib(CPU) - before, memory.peak_mib(CPU) - before


def on_stages(measure: Callable[..., Any], args: argparse.Namespace, *case: object) -> list[Any]:
    """What `measure(args, *case)` returns on each of new processes."""

    def work(rank: int, folder: Path) -> None:
        torch.manual_seed(0)
        dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=args.stages)
        (folder / str(rank)).write_text(json.dumps(measure(args, *case)))
        dist.barrier()
        dist.destroy_process_group()

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        torch.multiprocessing.start_processes(work, (folder,), args.stages, start_method="fork")
        return [json.loads((folder / str(rank)).read_text()) for rank in range(args.stages)]


def main() -> None:
    args = parse()
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    torch.set_num_threads(1)
    gc.freeze()  # or a rank's collections would copy the pages of all imported objects
    if "throughput" in args.parts:
        print("window  Schedule1F1B  its limit   PACI  its limit")
        for window in args.windows:
            flush, paci = (min(on_stages(throughput, args, name, window)) for name in SCHEDULES)
            limits = [m / (m + args.stages - 1) for m in (window, args.micro_batches)]
            print(
                f"{window:6}{flush:14.3f}{limits[0]:11.3f}{paci:7.3f}{limits[1]:11.3f}", flush=True
            )
    if "memory" in args.parts:
        print("window  stage  MiB at rest  Schedule1F1B's peak  PACI's peak  ratio")
        for window in args.windows:
            results = [on_stages(peak_memory, args, name, window) for name in SCHEDULES]
            for s, ((rest, flush), (_, paci)) in enumerate(zip(*results)):
                row = f"{window:6}{s:7}{rest:13.1f}{flush:21.1f}{paci:13.1f}{paci / flush:7.3f}"
                print(row, flush=True)


if __name__ == "__main__":
    main()
