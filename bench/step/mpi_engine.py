# SPDX-License-Identifier: Apache-2.0
"""The engine mpi runs the C++ program `network` (sources in mpi/), which has its own timing loop
and needs no Python. Its peers are scape's C++ optimizer at density 1, in float32 and bfloat16, and
at each combination of --density, --buckets, --max-norm and --delay. Options that are not known here
go to it, such as these, --parameters and --compute.
It appends to network.csv in --out, and draws network.svg and network.html there.

Its step is the median over ranks and pairs of steps. With "loopback", mpirun chooses the transport.
"""

from __future__ import annotations

import argparse
import csv
import os
from pathlib import Path

from . import ROOT, launcher
from .table import PHASES, Result, print_round_trips, print_table


def read(file: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(file.read_text().splitlines())) if file.exists() else []


def result_of(row: dict[str, str]) -> Result:
    return Result(
        step_ms=float(row["step_ms"]),
        received_mb=float(row["wire_bytes"]) / 1e6,
        model_ms=float(row["predicted_ms"]),
        phases_ms=[float(row[f"{phase}_ms"]) for phase in PHASES],
    )


def main(parser: argparse.ArgumentParser) -> None:
    built = ROOT / "build/bench/bench/network/network"
    parser.add_argument("--program", type=Path, default=built, help="(default: the preset bench's)")
    parser.add_argument("--out", type=Path, default="network_out", help="(default: %(default)s)")
    args, options = parser.parse_known_args()
    if args.ranks < 1:
        parser.error("--ranks must be at least 1")
    if not os.access(args.program, os.X_OK):
        parser.error(f"there is no program {args.program}; build the target network with MPI")
    file = args.out / "network.csv"
    by_link = {}
    for link in args.links:
        print(f"\n== {link}, {args.ranks} ranks, C++ over MPI", flush=True)
        earlier = len(read(file))
        command = [args.program.resolve(), "--link", link, "--out", args.out.resolve(), *options]
        with launcher.hosts(link, args.ranks):
            launcher.launch_mpi(link, args.ranks, [str(word) for word in command])
        print()
        results = by_link[link] = {row["run"]: result_of(row) for row in read(file)[earlier:]}
        print_table(results, {"best dense": ["dense fp32", "dense bf16"]})
    print_round_trips(by_link)
