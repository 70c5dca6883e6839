# SPDX-License-Identifier: Apache-2.0
"""Forwards to `python -m bench.step --workload pretrained --links 1gbit`."""

import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parents[1])
    sys.argv[1:1] = ["--workload=pretrained", "--links=1gbit"]
    runpy.run_module("bench.step", run_name="__main__")
