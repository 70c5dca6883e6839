# SPDX-License-Identifier: Apache-2.0
"""Times what scape.integrations.torchft costs: a change of replicas, and a step without one.

    python -m bench.recovery changes --links 1gbit              # rates need root and iproute2
    python -m bench.recovery changes --links 1gbit --size 160
    python -m bench.recovery steps --links 1gbit:20ms 1gbit:100ms

Each replica is one process on the CPU, with the model of bench.step's workload "layers". Needs
Linux, the package in examples/pytorch, and torchft.
"""

from __future__ import annotations

import argparse

from ..step.launcher import LOOPBACK
from ..step.layers import Layers
from ..step.workload import Peer
from . import changes, steps

PEER = "scape:overlap_backward=True"
COMMANDS = {"changes": changes, "steps": steps}


def main() -> None:
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=raw)
    commands = parser.add_subparsers(dest="command", required=True)
    default = "(default: %(default)s)"
    for name, module in COMMANDS.items():
        command = commands.add_parser(name, description=module.__doc__, formatter_class=raw)
        add = command.add_argument
        links = "loopback (the default), or rates of tc with an optional round trip: 1gbit:50ms"
        add("--links", nargs="+", default=[LOOPBACK], help=links)
        add("--ranks", type=int, help=f"replicas {default}")
        peers = f"scape, or scape:OPTION=VALUE,... (default: {PEER})"
        add("--peers", nargs="+", type=Peer, default=[Peer(PEER)], help=peers)
        add("--warmup", type=int, help=f"untimed steps {default}")
        add("--steps", type=int, help=f"timed steps {default}")
        add("--rounds", type=int, help=f"the median counts {default}")
        add("--heartbeat-ms", type=int, default=1000, help=f"the Lighthouse's timeout {default}")
        add("--size", type=int, default=16, help=f"layers, or parameters / 2^20 {default}")
        add("--layer-ms", type=float, default=24, help=f"forward and backward {default}")
        command.set_defaults(device="cpu", **module.DEFAULTS)
    args = parser.parse_args()
    try:
        if min(args.steps, args.rounds, args.heartbeat_ms) < 1 or args.ranks < 2:
            raise ValueError("--steps, --rounds and --heartbeat-ms must be at least 1, --ranks 2")
        if others := [peer.name for peer in args.peers if peer.kind != "scape"]:
            raise ValueError(f"only scape can change its replicas: {others[0]}")
        for link in args.links:
            changes.bytes_per_second(link)
        workload = Layers(args)
    except ValueError as error:
        parser.error(str(error))
    COMMANDS[args.command].main(workload)


if __name__ == "__main__":
    main()
