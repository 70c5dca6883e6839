# SPDX-License-Identifier: Apache-2.0
"""Forwards to `python -m bench.step --workload gpt`, with this script's released defaults."""

import argparse
import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--out", default="comparison")
    parser.add_argument("--links", nargs="+", default=["loopback"])
    parser.add_argument("--ranks", default="4")
    args, others = parser.parse_known_args()
    own = ["--links", *args.links, f"--out={args.out}", f"--ranks={args.ranks}"]
    sys.argv[1:] = ["--workload=gpt", *own, *others]
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    runpy.run_module("bench.step", run_name="__main__")
