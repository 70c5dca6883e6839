# SPDX-License-Identifier: Apache-2.0
"""Times torch's top-k on the input of cuda_bench_partitioned_topk_mask, as one more peer."""

from __future__ import annotations

import argparse
import os
from functools import partial
from pathlib import Path

import torch

from .kernels import median_milliseconds
from .parts import ELEMENTS


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu.topk", description=__doc__)
    parser.add_argument("--out", type=Path, required=True, help="gets topk.txt")
    parser.add_argument("--tiny", action="store_true", help="a rehearsal")
    options = parser.parse_args()
    n = 4096 if options.tiny else int(os.environ.get("SCAPE_BENCH_ELEMENTS", ELEMENTS))
    # torch gets the magnitudes for free, and need not turn its indices into a mask.
    magnitudes = torch.rand(n, device="cuda")
    options.out.mkdir(parents=True, exist_ok=True)
    with (options.out / "topk.txt").open("a") as results:
        for percent in (10, 1):
            select = partial(torch.topk, magnitudes, n * percent // 100, sorted=False)
            select()
            milliseconds = median_milliseconds(select, calls=1, rounds=9)
            line = f"torch.topk of {n} elements, {percent} %: {milliseconds:.3f} ms"
            print(line)
            print(line, file=results)


if __name__ == "__main__":
    main()
