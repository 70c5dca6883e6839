# SPDX-License-Identifier: Apache-2.0
"""Times one rank's C++ step in a larger job, by kernel, beside fused AdamW with clipping.

The other ranks are mirrors that answer at once, so one GPU is enough. The times leave out the
network, and include a copy on the device in place of each transfer.
"""

from __future__ import annotations

import argparse
import ctypes
import itertools
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from ctypes import c_bool, c_int, c_int64, c_uint8, c_void_p
from dataclasses import dataclass
from pathlib import Path

import torch

from .kernels import kernel_times, median_milliseconds

RECIPES = ("recommended", "slow_links")  # in the order of scape::recipe_name
PERIOD = 32  # the steps in which every damping basis is refreshed once
LEAST_SHOWN = 0.004  # of all kernels' time

Step = Callable[[], object]


@dataclass(frozen=True)
class Shape:
    """A Llama with a tied table."""

    layers: int
    width: int
    key_width: int
    hidden: int
    vocabulary: int

    def shard(self, ranks: int) -> list[tuple[int, int]]:
        """The rows and columns of one of `ranks` equal shards. A vector has one column."""
        w, k, h = self.width, self.key_width, self.hidden
        layer = [(w, w), (k, w), (k, w), (w, w), (h, w), (h, w), (w, h), (w, 1), (w, 1)]
        owners = math.gcd(self.layers, ranks)
        part = [(rows * owners // ranks, columns) for rows, columns in layer]
        return [(self.vocabulary // ranks, w), *part * (self.layers // owners)]


SHAPES = {
    "tiny": Shape(1, 64, 64, 128, 128),
    "0.1b": Shape(12, 768, 768, 2048, 49152),
    "1b": Shape(16, 2048, 512, 8192, 32000),
    "7b": Shape(32, 4096, 1024, 14336, 32000),
}


@contextmanager
def adamw_step(shape: Shape, dtype: torch.dtype) -> Iterator[Step]:
    """Yields the step of a DDP rank, without its all-reduce."""
    weights = [torch.randn(size, dtype=dtype, device="cuda") for size in shape.shard(1)]
    for tensor in weights:
        tensor.grad = torch.randn_like(tensor)
    optimizer = torch.optim.AdamW(weights, fused=True)
    yield lambda: (torch.nn.utils.clip_grad_norm_(weights, 1.0), optimizer.step())


@contextmanager
def scape_step(
    library: ctypes.CDLL, shape: Shape, dtype: torch.dtype, ranks: int, recipe: str
) -> Iterator[Step]:
    """Yields a step whose gradient is noise, read at another offset every time."""
    shard = shape.shard(ranks)
    n = ranks * sum(rows * columns for rows, columns in shard)
    spare = min(n, 2**26)
    weights = torch.empty(n, dtype=dtype, device="cuda").normal_(std=0.02)
    noise = torch.empty(n + spare, dtype=dtype, device="cuda").normal_(std=n**-0.5)
    rows, columns = ((c_int64 * len(shard))(*sizes) for sizes in zip(*shard))
    stream = torch.cuda.current_stream().cuda_stream
    job = library.mirror_make(ranks, RECIPES.index(recipe), len(shard), rows, columns, stream)
    if not job:
        raise RuntimeError("the optimizer could not be made")
    offsets = (64 * (4099 * i % (spare // 64)) for i in itertools.count())

    def step() -> None:
        gradient = noise[next(offsets) :].data_ptr()
        if not library.mirror_step(job, dtype == torch.bfloat16, weights.data_ptr(), gradient):
            raise RuntimeError("the step failed")

    try:
        yield step
    finally:
        ended = library.mirror_end(job)
    if not (ended and weights[:spare].isfinite().all()):
        raise RuntimeError("the job failed, or its weights are not finite")


def load(path: Path) -> ctypes.CDLL:
    library = ctypes.CDLL(str(path.resolve()))
    library.mirror_make.argtypes = (c_int, c_uint8, c_int, c_void_p, c_void_p, c_void_p)
    library.mirror_step.argtypes = (c_void_p, c_bool, c_void_p, c_void_p)
    library.mirror_end.argtypes = (c_void_p,)
    library.mirror_make.restype = c_void_p
    library.mirror_step.restype = library.mirror_end.restype = c_bool
    return library


def measure(
    method: AbstractContextManager[Step], steps: int, rounds: int, profiles: bool
) -> tuple[float, str]:
    """Returns the milliseconds of all kernels, or else the elapsed ones, and a report."""
    torch.cuda.empty_cache()
    with method as step:
        for _ in range(steps + 2):
            step()
        elapsed = median_milliseconds(step, steps, rounds)
        kernels = kernel_times(step, steps) if profiles else {}
    total = sum(kernel.milliseconds for kernel in kernels.values()) or elapsed
    launches = sum(kernel.launches for kernel in kernels.values())
    lines = [f"kernels {total:.2f} ms in {launches:.0f} launches, elapsed {elapsed:.2f} ms"]
    lines += [
        f"    {kernel.milliseconds:7.3f} ms {kernel.launches:6.1f} x {name}"
        for name, kernel in kernels.items()
        if kernel.milliseconds >= LEAST_SHOWN * total
    ]
    return total, "\n".join(lines)


def reports(options: argparse.Namespace, name: str) -> Iterator[str]:
    library, shape = load(options.library), SHAPES[name]
    count = sum(rows * columns for rows, columns in shape.shard(1))
    profiles, rounds = not options.tiny, options.rounds
    memory = torch.cuda.get_device_properties().total_memory
    if count * 16 > memory:
        yield f"{name}: skipped, since AdamW does not fit in the GPU's memory"
        return
    peer = 0.0
    for dtype in dict.fromkeys(["float32", *options.dtypes]):
        method = adamw_step(shape, getattr(torch, dtype))
        total, text = measure(method, 1 if options.tiny else 3, rounds, profiles)
        peer = peer or total
        yield f"{name} ({count / 1e6:.0f} M), {dtype}, fused AdamW with clipping: {text}"
    for ranks, dtype in itertools.product(options.ranks, options.dtypes):
        case = f"{name}, {dtype}, one of {ranks} ranks"
        # Weights and gradient, the residual with masks and messages, and the shard's state.
        if count * (2 * getattr(torch, dtype).itemsize + 7 + 16 / ranks) > memory:
            yield f"{case}: skipped, since it does not fit in the GPU's memory"
            continue
        method = scape_step(library, shape, getattr(torch, dtype), ranks, options.recipe)
        total, text = measure(method, 1 if options.tiny else PERIOD, rounds, profiles)
        yield f"{case}: {total / peer:.2f} of float32 AdamW, {text}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu.step", description=__doc__)
    parser.add_argument("--library", type=Path, required=True, help="libcuda_mirror_step.so")
    parser.add_argument("--out", type=Path, required=True, help="gets step.txt")
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=["1b", "0.1b", "7b"])
    parser.add_argument("--ranks", nargs="+", type=int, choices=(2, 8, 64), default=[8, 2, 64])
    types = ["float32", "bfloat16"]
    parser.add_argument("--dtypes", nargs="+", choices=types, default=types)
    parser.add_argument("--recipe", choices=RECIPES, default=RECIPES[0])
    parser.add_argument("--rounds", type=int, default=3, help="of which the median counts")
    parser.add_argument("--tiny", action="store_true", help="a rehearsal, without the profiler")
    options = parser.parse_args()
    if options.tiny:
        options.shapes, options.ranks, options.rounds = ["tiny"], [2], 1
    options.out.mkdir(parents=True, exist_ok=True)
    torch.cuda.set_stream(torch.cuda.Stream())
    with (options.out / "step.txt").open("a", buffering=1) as results:
        print(f"{torch.cuda.get_device_name()}, torch {torch.__version__}", file=results)
        for report in (text for name in options.shapes for text in reports(options, name)):
            print(report, flush=True)
            print(report, file=results)


if __name__ == "__main__":
    main()
