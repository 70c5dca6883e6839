# SPDX-License-Identifier: Apache-2.0
"""Times the README's call in a compiled Llama, beside fused AdamW with clip_grad_norm_.

It reports what each adds to the model's step, the host's time in the call, and the peak memory,
all in scape's steady state. The results go to call.jsonl.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from ..convergence.table import aligned
from . import records
from .launch import run_ranks
from .llama_sizes import SIZES

RESULTS = "call.jsonl"
DTYPES = "float32", "bfloat16"
COLUMNS = {
    "step_ms": "step, ms",
    "added_ms": "added, ms",
    "host_ms": "host, ms",
    "call_ms": "host with waits, ms",
    "peak_gib": "peak, GiB",
    "early_peak_gib": "in the warm-up, GiB",
}


def markdown(results: list[records.Record]) -> str:
    first = results[0]
    title = (
        f"{first['parameters'] / 1e6:.4g} M parameters and {first['tokens']} tokens per rank, "
        f"{first['ranks']} rank(s) on one {first['gpu']}, {'' if first['compiled'] else 'not '}"
        "compiled"
    )
    rows = (
        (each["dtype"], each["method"], *(f"{each[key]:.2f}" for key in COLUMNS))
        for each in results
    )
    return f"## {title}\n\n" + aligned([("weights", "optimizer", *COLUMNS.values()), *rows])


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu.call", description=__doc__)
    parser.add_argument("--out", type=Path, required=True, help="the results folder")
    parser.add_argument("--size", choices=SIZES, default="1b")
    parser.add_argument("--tiny", action="store_true", help="rehearse, without torch.compile")
    parser.add_argument("--dtype", choices=DTYPES, nargs="+", default=DTYPES, help="the weights'")
    parser.add_argument("--rows", type=int, default=4, help="sequences per rank and step")
    parser.add_argument("--ranks", type=int, default=1, help="a step takes the sum of their times")
    parser.add_argument("--muon", action="store_true", help="time SparseMuon and torch's Muon")
    parser.add_argument("--eager", action="store_true", help="do not use torch.compile")
    parser.add_argument("--profile", action="store_true", help="print a cProfile of scape's call")
    args = parser.parse_args()
    if min(args.rows, args.ranks) < 1:
        parser.error("--rows and --ranks must be positive")
    if args.tiny:
        args.size, args.eager = "tiny", True
    earlier = len(records.read(args.out / RESULTS))
    run_ranks("call_rank", args, args.ranks)
    print(markdown(records.read(args.out / RESULTS)[earlier:]), end="")


if __name__ == "__main__":
    main()
