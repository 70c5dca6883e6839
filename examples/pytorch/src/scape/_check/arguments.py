# SPDX-License-Identifier: Apache-2.0
"""The command line, and the launcher's environment variables."""

import argparse
import math
import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import torch

DESCRIPTION = """Launch this like a training, on all of its hosts. It names the ranks that cannot be
reached, and reports each link's round trip, rate and TCP settings, and the ranks' relative speeds.
On GPUs it recommends a transport. With --parameters and --step-time it predicts a step's time and
memory, and recommends a recipe or DDP."""
COUNTS = {"k": 1e3, "m": 1e6, "b": 1e9, "g": 1e9, "t": 1e12}
SECONDS = {"ms": 1e-3, "s": 1.0, "min": 60.0}
BYTES = {"mb": 1e6, "gb": 1e9, "mib": 2.0**20, "gib": 2.0**30}


class Arguments(NamedTuple):
    """The command-line arguments. They must be equal on all ranks, except for the timeout."""

    parameters: int | None
    step_time: float | None
    micro_batches: int | None
    density: float | None
    dtype: str | None
    activations: int | None
    ranks_per_node: int | None
    backend: str
    timeout: float


class Launch(NamedTuple):
    rank: int
    size: int
    local_rank: int
    master: tuple[str, int]


def _quantity(units: Mapping[str, float], text: str) -> float:
    """Parses a number with an optional unit. It is rounded so that 7% and 0.07 compare equal."""
    unit = next(filter(text.lower().endswith, units), "")
    return float(f"{float(text.lower().removesuffix(unit)) * units.get(unit, 1):.15g}")


def _whole(units: Mapping[str, float], text: str) -> int:
    return round(_quantity(units, text))


def _number(
    read: Callable[[str], float], expected: str, above: float = 0, most: float = 1e6
) -> Callable[[str], float]:
    def checked(text: str) -> float:
        try:
            value = read(text)
        except (ValueError, OverflowError):
            value = math.nan
        if not above < value <= most:
            raise argparse.ArgumentTypeError(f"expected {expected}, got {text!r}")
        return value

    return checked


parameter_count = _number(
    partial(_whole, COUNTS), "a count from 1000 on, such as 124M or 7B", 999, 1e15
)


def _variable(name: str, least: int, most: int, default: str = "") -> int:
    text = os.environ.get(name, default)
    if not (text.isdecimal() and least <= int(text) <= most):
        raise ValueError(f"{name} is {text!r}, expected {least} to {most}")
    return int(text)


def _launch() -> Launch:
    names = "RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"
    if unset := [name for name in names if not os.environ.get(name)]:
        raise ValueError(f"launch it with torchrun -m scape.check, or set {', '.join(unset)}")
    size = _variable("WORLD_SIZE", 2, 1 << 20)
    master = os.environ["MASTER_ADDR"], _variable("MASTER_PORT", 1, 65535)
    local_rank = _variable("LOCAL_RANK", 0, 1 << 20, "0")
    return Launch(_variable("RANK", 0, size - 1), size, local_rank, master)


def parse(words: Sequence[str] | None) -> tuple[Arguments, Launch]:
    """Parses the command line and the launcher's variables. Exits with status 2 on an error."""
    parser = argparse.ArgumentParser("python -m scape.check", description=DESCRIPTION)
    add = parser.add_argument
    size_in_bytes = _number(partial(_whole, BYTES), "a size such as 500MB or 20GiB", 999, 1e15)
    seconds = _number(partial(_quantity, SECONDS), "seconds above 0, such as 30, 1.5s or 500ms")
    whole, fraction = _number(int, "a whole number above 0"), partial(_quantity, {"%": 0.01})
    density = _number(fraction, "a fraction above 0 and up to 1, such as 0.1 or 10%", most=1)
    add("--parameters", type=parameter_count, help="that are trained, such as 124M, 7B or 1T")
    add("--step-time", type=seconds, help="of all forward and backward passes: 1.5s or 500ms")
    add("--micro-batches", type=whole, help="a rank's backward passes in a step (default: 1)")
    add("--density", type=density, help="one more density to predict, such as 0.05 or 5%%")
    add("--dtype", choices=["float32", "bfloat16", "float16"], help="of weights (default: float32)")
    add("--activations", type=size_in_bytes, help="and frozen weights on a rank, such as 20GB")
    add("--ranks-per-node", type=whole, help="as for the optimizer (default: a host's ranks)")
    add("--backend", choices=["gloo", "nccl"], help="(default: nccl if there is a GPU)")
    add("--timeout", type=seconds, default=60, help="seconds to wait for a rank (default: 60)")
    args = parser.parse_args(words)
    args.backend = args.backend or ("nccl" if torch.cuda.is_available() else "gloo")
    needed = args.parameters, args.step_time
    optional = args.micro_batches, args.density, args.dtype, args.activations
    if any((*needed, *optional)) and not all(needed):
        parser.error("a prediction needs both --parameters and --step-time")
    try:
        launch = _launch()
    except ValueError as error:
        parser.error(str(error))
    if (size := args.ranks_per_node) and (launch.size % size or size == launch.size):
        parser.error(f"{launch.size} ranks do not divide into two or more nodes of {size}")
    return Arguments(**vars(args)), launch
