# SPDX-License-Identifier: Apache-2.0
"""The size of a PyTorch checkpoint, and the memory and reading that a restart on other ranks takes.

Prints bytes per parameter, as maxima over the ranks. A rank's state is the optimizer's: its
residual and its shard, without weights, gradients and scratch memory. Added memory is the peak
growth of the process during the whole load, the model's included. Runs on CPUs, with glibc.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import os
import shutil
import tempfile
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import torch

from ..step.memory import MIB, peak_mib, reset_peak, used_mib
from .routes import ROUTES, Options, Route

CPU = torch.device("cpu")
SAVED_BY, RESTARTS = 8, (6, 12)


class Restart(NamedTuple):
    """In bytes."""

    state: float
    added: float
    read: float


def bytes_read() -> int:
    return int(Path("/proc/self/io").read_text().split()[1])


def restart(route: Route, folder: Path, options: Options) -> tuple[float, ...]:
    found: list[float] = []

    def measured(load: Callable[[], object]) -> None:
        gc.collect()
        ctypes.CDLL(None).malloc_trim(0)  # or the load would reuse freed memory unseen
        reset_peak(CPU)
        used, read = used_mib(CPU), bytes_read()
        load()
        found.extend([(peak_mib(CPU) - used) * MIB, bytes_read() - read])

    optimizer = route.load(folder, options, measured)
    if not optimizer.adamw_state_dict()["state"][0]["exp_avg"].any():
        raise RuntimeError("the state was not loaded")
    memory = optimizer.memory()
    return memory["residual"] + memory["shard"], *found


def save(route: Route, folder: Path, options: Options) -> int:
    groups = route.save(folder, options).param_groups
    return sum(p.numel() for group in groups for p in group["params"])


def measure(route: Route, scratch: Path, options: Options, sizes: list[int]) -> None:
    from forking import Ranks

    def on_rank(function: Callable[..., Any]) -> Any:
        warnings.simplefilter("ignore")
        return function(route, folder, options)

    ranks, folder = Ranks(scratch), scratch / "checkpoint"
    for replicas in sorted({*sizes, SAVED_BY}):
        folder.mkdir()
        n = ranks(replicas, on_rank, save)[0]
        size = sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())
        print(f"  {replicas:2} replicas of {n} parameters: files {size / n:.2f}", flush=True)
        for count in RESTARTS if replicas == SAVED_BY else ():
            every = [Restart(*each) for each in ranks(count, on_rank, restart)]
            state, added, read = (max(column) / n for column in zip(*every))
            ratio = max(each.added / each.state for each in every)
            print(
                f"    to {count:2}: state {state:.2f}, added memory {added:.2f} "
                f"({ratio:.2f} times), read {read:.2f}",
                flush=True,
            )
        shutil.rmtree(folder)


def main() -> None:
    parser = argparse.ArgumentParser("python -m bench.checkpoint", description=__doc__)
    parser.add_argument("route", choices=ROUTES)
    parser.add_argument("--width", type=int, default=512, help="of the model; a multiple of 8")
    parser.add_argument("--mean", action="store_true", help="sets save_mean_residual")
    parser.add_argument("--residual-dtype", choices=["float32", "bfloat16"], default="float32")
    parser.add_argument(
        "--sizes", type=int, nargs="*", default=[2, 16], help="more numbers of replicas to save"
    )
    arguments = parser.parse_args()
    if arguments.width < 8 or arguments.width % 8 or min(arguments.sizes, default=1) < 1:
        parser.error("--width must be a positive multiple of 8, and --sizes must be positive")
    options: Options = {"ramp_steps": 0, "residual_dtype": arguments.residual_dtype}
    if arguments.mean:
        options["save_mean_residual"] = True

    os.environ.update(GLOO_SOCKET_IFNAME="lo", CUDA_VISIBLE_DEVICES="")
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # else gloo spins on shared cores
    route = ROUTES[arguments.route](arguments.width)
    gc.freeze()  # or every collection on a rank would visit and copy the framework's objects
    print(f"{arguments.route} with {options}, in bytes per parameter", flush=True)
    with tempfile.TemporaryDirectory() as scratch:
        measure(route, Path(scratch), options, arguments.sizes)
    gc.unfreeze()


if __name__ == "__main__":
    main()
