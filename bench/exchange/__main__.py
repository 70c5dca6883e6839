# SPDX-License-Identifier: Apache-2.0
"""Times an exchange over the PyTorch package's host transport, beside iperf3 on the same two hosts.

    python -m bench.exchange                                     # over loopback
    sudo env/bin/python -m bench.exchange --links 10gbit:100ms:0%    # with Linux's default TCP

Both ranks send --megabytes at once, over connections that are made and primed like an optimizer's.
iperf3 uses the same congestion control, so SCAPE_BBR=0 gives both the host's. Its rate is that of a
steady stream. The table has these columns:

ms           of one exchange: the mean of consecutive ones, or the median of those after a pause
MB/s         received, in each direction
of iperf3    that rate divided by iperf3's best in both directions
... net      the same without the one-way latency, which an exchange pays once and a stream does not
"""

from __future__ import annotations

import argparse
import math
import shutil
import tempfile
from functools import partial

from ..step import launcher
from .timing import run_rank


def parse() -> argparse.Namespace:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    add, default = parser.add_argument, "(default: %(default)s)"
    add("--links", nargs="+", default=[launcher.LOOPBACK], help=f"as for bench.step {default}")
    add("--megabytes", type=float, default=84, help=f"that each rank sends {default}")
    add("--repeats", type=int, default=6, help=f"timed exchanges of each kind {default}")
    add("--pause", type=float, default=1, help=f"seconds {default}")
    add("--streams", type=int, nargs="+", default=[1, 6, 9, 12, 16], help=f"of iperf3 {default}")
    add("--seconds", type=int, default=4, help=f"for which iperf3 is timed {default}")
    add("--omit", type=int, default=3, help=f"untimed seconds before them {default}")
    args = parser.parse_args()
    if not (0.001 <= args.megabytes < math.inf and 0 <= args.pause < math.inf):
        parser.error("--megabytes must be at least 0.001 and --pause at least 0, and both finite")
    if min(args.repeats, args.seconds, *args.streams) < 1 or args.omit < 0:
        parser.error("--repeats, --seconds and --streams must be at least 1, --omit at least 0")
    if not shutil.which("iperf3"):
        parser.error("this needs iperf3, version 3.11 or later")
    return args


def main() -> None:
    args = parse()
    for link in args.links:
        print(f"\n== {link}, {args.megabytes:g} MB in each direction", flush=True)
        with launcher.hosts(link, 2), tempfile.TemporaryDirectory() as folder:
            launcher.launch(link, 2, partial(run_rank, args, link, folder), ["torch", "scape"])


if __name__ == "__main__":
    main()
