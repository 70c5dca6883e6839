# SPDX-License-Identifier: Apache-2.0
"""Times each feature through C++, C and PyTorch, beside its peer in torch.

    sudo env/bin/python -m bench.features
    python -m bench.features --cases base tensors --interfaces PyTorch peer

Each case varies one factor of the base case. The ranks are processes that talk over Gloo, with the
recommended recipe but without its warm-up. The case `link` only starts, and needs root.

feature   scape                                           peer
start     connecting, the constructor and the first step  the same with DDP and fused AdamW
step      the mean of consecutive steps, without a model  DDP, clipping and fused AdamW
pause     Checkpoints.save, until it returns              dcp.async_save, until it returns
save      a save, until its files are on the disk         the same with DCP
export    scape.export                                    dcp.load of the model, and safetensors
load      a load on the same ranks                        dcp.load
regroup   a rank leaves, and the others connect anew      a new group and DDP's constructor
check     scape.check for the model's size
"""

from __future__ import annotations

import argparse
import math
import os
import socket
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median
from typing import NamedTuple

from ..step import ROOT, launcher
from ..step.table import print_rows
from .timing import CHECK, TRAINERS, Cost, measure
from .trainers import Job

FEATURES = "start", "step", "pause", "save", "export", "load", "regroup", "check"
TENFOLD = "size", "tensors"


class Case(NamedTuple):
    parameters: int
    tensors: int
    ranks: int
    rounds: int
    steps: int
    link: str = launcher.LOOPBACK


def cases_of(args: argparse.Namespace) -> dict[str, Case]:
    base = Case(args.parameters, args.tensors, 2, args.rounds, args.steps)
    return {
        "base": base,
        "size": base._replace(parameters=10 * base.parameters),
        "tensors": base._replace(tensors=10 * base.tensors),
        "ranks": base._replace(ranks=args.ranks, rounds=1, steps=min(base.steps, 2)),
        "link": base._replace(link=args.link, rounds=1, steps=0),
    }


def free_addresses(link: str) -> tuple[str, str]:
    if link != launcher.LOOPBACK:
        return "10.88.0.1:29500", "10.88.0.1:29501"  # This is the first host of hosts.sh.
    with (
        socket.create_server(("127.0.0.1", 0)) as one,
        socket.create_server(("127.0.0.1", 0)) as two,
    ):
        return f"127.0.0.1:{one.getsockname()[1]}", f"127.0.0.1:{two.getsockname()[1]}"


def run(args: argparse.Namespace, name: str, case: Case) -> Iterator[tuple[str, str, Cost]]:
    """Yields the medians of each feature and interface."""
    layers = case.tensors // 2
    width = math.isqrt(case.parameters // layers)
    print(f"{name}: {layers} layers of width {width}, {case.ranks} ranks, {case.link}", flush=True)
    found = defaultdict(list)
    with launcher.hosts(case.link, case.ranks):
        for number in range(case.rounds):
            for interface in args.interfaces:
                # The check repeats its own measurements, and does not know the tensors.
                if interface == CHECK and (number > 0 or name == "tensors"):
                    continue
                with tempfile.TemporaryDirectory() as folder:
                    where = free_addresses(case.link), Path(folder), args.libraries.resolve()
                    job = Job(case.ranks, layers, width, *where)
                    for feature, cost in measure(interface, job, case.link, case.steps).items():
                        found[feature, interface].append(cost)
    for (feature, interface), costs in found.items():
        yield feature, interface, Cost(*map(median, zip(*costs)))


def ratios(cost: Cost, base: Cost) -> str:
    return "/".join(f"{x / y:.1f}" if y > 0 else "-" for x, y in zip(cost, base))


def report(results: dict[tuple[str, str], dict[str, Cost]], cases: list[str]) -> None:
    def table(title: str, cell: Callable[[Cost, Cost], str], columns: list[str]) -> None:
        rows = {}
        for (feature, interface), costs in ordered:
            base = costs.get("base", Cost(math.nan, math.nan, math.nan))
            rows[f"{feature}, {interface}"] = {k: cell(cost, base) for k, cost in costs.items()}
        print()
        print_rows(title, rows, columns)

    ordered = sorted(results.items(), key=lambda item: FEATURES.index(item[0][0]))
    table("ms", lambda c, _: f"{1e3 * c.seconds:.0f}", cases)
    table("CPU ms/MB per rank", lambda c, _: f"{1e3 * c.cpu_seconds:.0f}/{c.megabytes:.0f}", cases)
    if "base" in cases and (tenfold := [name for name in TENFOLD if name in cases]):
        table("ms/CPU ms/MB over the base's", ratios, tenfold)


def parse() -> argparse.Namespace:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    add, default = parser.add_argument, "(default: %(default)s)"
    cases, interfaces = ["base", *TENFOLD, "ranks", "link"], [*TRAINERS, CHECK]
    add("--cases", nargs="+", choices=cases, default=cases)
    add("--interfaces", nargs="+", choices=interfaces, default=interfaces)
    add("--parameters", type=int, default=2_700_000, help=f"of the base case {default}")
    add("--tensors", type=int, default=74, help=f"of the base case {default}")
    add("--ranks", type=int, default=64, help=f"of the case `ranks` {default}")
    add("--link", default="200mbit:60ms:0%", help=f"as for bench/step/hosts.sh {default}")
    add("--rounds", type=int, default=3, help=f"on two ranks over loopback {default}")
    add("--steps", type=int, default=8, help=f"that are timed {default}")
    add("--libraries", type=Path, default=ROOT / "build/bench/bench/features", help=default)
    args = parser.parse_args()
    if min(args.rounds, args.steps) < 1 or min(args.ranks, args.tensors) < 2:
        parser.error("--rounds and --steps must be at least 1, and --ranks and --tensors 2")
    if args.parameters < 100 * args.tensors:
        parser.error("--parameters must be at least 100 times --tensors")
    for interface, target in ("C++", "features_cpp"), ("C", "features_c"):
        if interface in args.interfaces and not (args.libraries / f"lib{target}.so").exists():
            parser.error(f"build the target {target}, with the preset bench and SCAPE_GLOO=ON")
    return args


def main() -> None:
    args, results = parse(), defaultdict[tuple[str, str], dict[str, Cost]](dict)
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # It warns that the hosts have no names.
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "0")  # This is torch's default.
    cases = cases_of(args)
    for name in args.cases:
        for feature, interface, cost in run(args, name, cases[name]):
            results[feature, interface][name] = cost
    report(results, args.cases)


if __name__ == "__main__":
    main()
