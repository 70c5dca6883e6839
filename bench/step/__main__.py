# SPDX-License-Identifier: Apache-2.0
"""Times training steps of scape and of its dense peers, over loopback or slower links.

    python -m bench.step                                  # whole steps, with layers that sleep
    python -m bench.step --links loopback 10gbit 1gbit    # rates need root and iproute2
    python -m bench.step --links 1gbit:20ms 1gbit:100ms   # the round trips that a step waits for
    python -m bench.step --peers alone ddp scape:recipe=recommended,density=0.04
    python -m bench.step --device cuda --ranks 8 --size 256
    python -m bench.step --workload messages --links 10gbit:100ms:0%    # those of a 1 B model

--help describes the chosen workload. Needs Linux, and the package in examples/pytorch.
"""

from __future__ import annotations

import argparse

from . import layers, messages, table, torch_engine
from .launcher import LOOPBACK

WORKLOADS = {"layers": layers, "messages": messages}


def main() -> None:
    choice = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    choice.add_argument("--workload", choices=WORKLOADS, default="layers", help="(default: layers)")
    chosen, _ = choice.parse_known_args()
    parser = argparse.ArgumentParser(
        parents=[choice], epilog=table.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    links = "loopback (the default), or RATE[:ROUND_TRIP[:LOSS]], as in 1gbit or 1gbit:50ms:0.1%%."
    links += " With a loss, even of 0%%, the hosts have Linux's default TCP; otherwise it is tuned"
    parser.add_argument("--links", nargs="+", default=[LOOPBACK], help=links)
    parser.add_argument("--ranks", type=int, default=2, help="(default: %(default)s)")
    module = WORKLOADS[chosen.workload]
    parser.description = f"{__doc__}\n{module.__doc__}"
    torch_engine.main(parser, module.WORKLOAD)


if __name__ == "__main__":
    main()
