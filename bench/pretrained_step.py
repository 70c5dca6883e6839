# SPDX-License-Identifier: Apache-2.0
"""Fine-tunes a pretrained language model for a few steps on CPUs: DDP + AdamW against scape.

    python bench/pretrained_step.py                     # 1 Gbit/s; needs root and iproute2
    python bench/pretrained_step.py --link loopback --dtypes float32

Two ranks pinned to one core each communicate over gloo, with a rate on emulated hosts of
bench/network/hosts.sh. Every method runs in fresh processes and sees the same batches of torch.nn's
sources. DDP uses clip_grad_norm_, fused AdamW and, except with its defaults,
gradient_as_bucket_view. With bfloat16 weights that AdamW has bfloat16 moments and loses small
updates, so it also runs on float32 master weights, which is what scape does.

    step s      median of whole steps after the warm-up, on the slower rank
    compute s   one forward and backward pass without communication
    MB          payload received per timed step, on the rank that receives more
    loss        on a held-out batch after the last step
    peak MiB    resident, from making the optimizer to the last step, on the larger rank
    B/param     that peak, less the process's memory before it loaded the model, per parameter
    ratio       of B/param to that of DDP + AdamW with the same weights

opt.memory() is compared with the growth of resident memory beyond weights and gradients.

Needs Linux with glibc, transformers and the package in examples/pytorch.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import json
import statistics
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import launcher
import scape
import torch
import torch.distributed as dist
import transformers
from launcher import RANKS, resident_mib
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from traffic import Traffic
from transformers import AutoModelForCausalLM, AutoTokenizer

ADAMW: dict[str, Any] = {"lr": 2e-5, "betas": (0.9, 0.95), "weight_decay": 0.01}
MAX_NORM = 1.0
MIB = 1 << 20
DDP, HOOK, MASTERS, SCAPE = "DDP + AdamW", "DDP, bf16 hook", "DDP, fp32 masters", "scape"
DEFAULTS = "DDP, its defaults"
METHODS = {"float32": (DDP, DEFAULTS, HOOK, SCAPE), "bfloat16": (DDP, MASTERS, SCAPE)}


@dataclass
class Training:
    module: torch.nn.Module
    optimizer: torch.optim.Optimizer
    update: Callable[[], object]  # what follows the backward pass


@dataclass
class Result:
    """One rank's measurements."""

    step_s: float
    compute_s: float
    received_mb: float
    first_loss: float
    last_loss: float
    peak_mib: float
    bytes_per_parameter: float
    grown_mib: float
    reported_mib: dict[str, float]  # opt.memory(); empty for DDP


def dense(model: torch.nn.Module, method: str) -> Training:
    ddp = DistributedDataParallel(model, gradient_as_bucket_view=method != DEFAULTS)
    if method == HOOK:
        # Builds of torch without CUDA refuse the hook by its name, though gloo can run it.
        ddp.register_comm_hook(None, lambda _, bucket: bf16_compress_hook(None, bucket))
    weights = list(model.parameters())
    masters = [p.detach().float() for p in weights] if method == MASTERS else []
    optimizer = torch.optim.AdamW(masters or weights, **ADAMW, fused=True)
    for master in masters:
        master.grad = torch.zeros_like(master)

    def update() -> None:
        for master, p in zip(masters, weights):
            master.grad.copy_(p.grad)
        torch.nn.utils.clip_grad_norm_(masters or weights, MAX_NORM)
        optimizer.step()
        for master, p in zip(masters, weights):
            p.detach().copy_(master)

    return Training(ddp, optimizer, update)


def sparse(model: torch.nn.Module, density: float, ramp_steps: int) -> Training:
    options: dict[str, Any] = {"density": density, "ramp_steps": ramp_steps, "model": model}
    optimizer = scape.SparseAdamW(model.parameters(), **ADAMW, **options, max_grad_norm=MAX_NORM)
    return Training(model, optimizer, optimizer.step)


def tokenize(args: argparse.Namespace) -> torch.Tensor:
    """Returns tokens by step, rank, sequence and position. The last step's are held out."""
    shape = torch.Size([args.warmup + args.steps + 1, RANKS, args.batch, args.context])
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
    return float(resident_mib("VmRSS"))


def measure(args: argparse.Namespace) -> Result:
    *batches, held_out = torch.load(args.folder / "tokens.pt")[:, args.rank]
    torch.optim.AdamW([torch.zeros(1)])  # its lazy imports would count as the optimizer's memory
    empty = live_mib()
    model = AutoModelForCausalLM.from_pretrained(args.folder / "model", dtype=args.dtype)
    for p in model.parameters():
        p.data = p.data.clone()  # weights that map the file are resident only where they were read

    def loss(module: torch.nn.Module, tokens: torch.Tensor) -> torch.Tensor:
        return module(input_ids=tokens, labels=tokens, use_cache=False).loss

    def evaluate() -> float:
        with torch.no_grad():
            return float(loss(model.eval(), held_out))

    first_loss = evaluate()
    start = time.perf_counter()
    loss(model.train(), batches[0]).backward()
    compute = time.perf_counter() - start
    with_gradients = live_mib()
    model.zero_grad()
    live_mib()

    launcher.reset_peak_memory()
    is_sparse = args.method == SCAPE
    training = sparse(model, args.density, args.warmup) if is_sparse else dense(model, args.method)
    marks = []
    with Traffic() as traffic:
        for tokens in batches:
            dist.barrier()
            marks.append((time.perf_counter(), traffic.received / 1e6))
            model.zero_grad()
            loss(training.module, tokens).backward()
            training.update()
    dist.barrier()
    marks.append((time.perf_counter(), traffic.received / 1e6))
    times, received = zip(*marks[args.warmup :])
    peak, grown = resident_mib("VmHWM"), live_mib() - with_gradients
    reported = training.optimizer.memory() if is_sparse else {}
    return Result(
        step_s=statistics.median(end - start for start, end in zip(times, times[1:])),
        compute_s=compute,
        received_mb=(received[-1] - received[0]) / args.steps,
        first_loss=first_loss,
        last_loss=evaluate(),
        peak_mib=peak,
        bytes_per_parameter=(peak - empty) * MIB / model.num_parameters(),
        grown_mib=grown,
        reported_mib={name: size / MIB for name, size in reported.items()},
    )


def compare(link: str, dtype: str, folder: Path) -> None:
    title = f"{dtype} weights"
    print(f"\n{title:20}  step s  compute s       MB    loss  peak MiB  B/param  ratio")
    results: dict[str, list[Result]] = {}
    for method in METHODS[dtype]:
        launcher.launch(link, f"--dtype={dtype}", f"--method={method}", f"--folder={folder}")
        files = [folder / f"{rank}.json" for rank in range(RANKS)]
        ranks = results[method] = [Result(**json.loads(file.read_text())) for file in files]
        larger = max(ranks, key=lambda r: r.bytes_per_parameter)
        ratio = larger.bytes_per_parameter / max(r.bytes_per_parameter for r in results[DDP])
        print(
            f"{method:20}{max(r.step_s for r in ranks):8.2f}"
            f"{max(r.compute_s for r in ranks):11.2f}{max(r.received_mb for r in ranks):9.1f}"
            f"{statistics.mean(r.last_loss for r in ranks):8.3f}"
            f"{larger.peak_mib:10.0f}{larger.bytes_per_parameter:9.1f}{ratio:7.2f}",
            flush=True,
        )
    print(f"loss before training: {statistics.mean(r.first_loss for r in results[DDP]):.3f}")
    for rank, r in enumerate(results[SCAPE]):
        total = sum(r.reported_mib.values())
        parts = ", ".join(f"{name} {mib:.0f}" for name, mib in r.reported_mib.items())
        print(
            f"rank {rank}: opt.memory() {total:.0f} MiB ({parts}), "
            f"measured {r.grown_mib:.0f} MiB: {total / r.grown_mib - 1:+.1%}"
        )


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a name or a folder")
    add("--link", default="1gbit", help="loopback, or a rate of tc (default: 1gbit)")
    add("--dtypes", nargs="+", choices=list(METHODS), default=list(METHODS), help="of the weights")
    add("--density", type=float, default=0.1, help="scape's (default: 0.1)")
    add("--batch", type=int, default=1, help="sequences per rank (default: 1)")
    add("--context", type=int, default=64, help="tokens per sequence (default: 64)")
    add("--steps", type=int, default=3, help="timed steps (default: 3)")
    add("--warmup", type=int, default=2, help="untimed steps, scape's ramp_steps (default: 2)")
    add("--dtype", help=argparse.SUPPRESS)
    add("--method", help=argparse.SUPPRESS)
    add("--folder", type=Path, help=argparse.SUPPRESS)
    launcher.add_rank_arguments(parser)
    args = parser.parse_args()
    if min(args.batch, args.steps, args.warmup) < 1 or args.context < 2:
        parser.error("--batch, --steps and --warmup must be at least 1, and --context at least 2")
    if not 0 < args.density <= 1:
        parser.error("--density must be more than 0 and at most 1")
    return args


def main() -> None:
    args = parse()
    transformers.logging.disable_progress_bar()
    if args.rank is not None:
        with launcher.process_group(args):
            (args.folder / f"{args.rank}.json").write_text(json.dumps(asdict(measure(args))))
        return
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)  # the emulated hosts cannot reach the model hub
        torch.save(tokenize(args), folder / "tokens.pt")
        model = AutoModelForCausalLM.from_pretrained(args.model, dtype="auto")
        model.save_pretrained(folder / "model")
        print(f"{args.model}, {model.num_parameters():,} parameters; {args.link}, {RANKS} ranks")
        del model
        for dtype in args.dtypes:
            compare(args.link, dtype, folder)


if __name__ == "__main__":
    main()
