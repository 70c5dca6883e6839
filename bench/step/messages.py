# SPDX-License-Identifier: Apache-2.0
"""The workload messages times steps that send as many bytes as those of a large model.

scape trains a stand-in for a model of --parameters: the sleeping layers of the workload layers, a
48th as large, at density 1 in float32. It has the overlap, the delay and clipping, and sends the
bytes that the recommended recipe sends for the large model. They travel in two equal messages,
where the recipe has values, a weight update and a mask. scape:delay=0 waits for the network.

"ddp-bf16" runs only DDP's all-reduces of the large model's bfloat16 gradients, in buckets that the
backward pass releases evenly. It casts, clips and updates nothing. Its sockets have scape's TCP
settings, and its buckets take turns on --ddp-connections, as if GLOO_SOCKET_IFNAME named the
interface that often. torch's default is 1.

--warmup and --steps are scape's. The other peers take 1 and 2.
"""

from __future__ import annotations

import argparse
import math
import os
import time
from collections.abc import Sequence
from unittest import mock

import torch
import torch.distributed as dist
from scape._check.arguments import parameter_count
from scape._check.transfers import connections_of
from scape._comm.communicator import Communicator

from . import memory, peers
from .layers import LAYER, SIDE, Model
from .peers import HOOK, SCAPE
from .table import ALONE
from .workload import Peer, Run, Workload

# A rank receives these bytes per step for each parameter that another rank owns.
RECIPE_BYTES, STAND_IN_BYTES = 0.168, 8
STAND_IN = {"density": 1.0, "wire": "float32", "ramp_steps": 0, "damping": 0}
SIZING_OPTIONS = {*STAND_IN, "recipe", "block_length"}
FEWEST_LAYERS = 16
# gloo's ring keeps two segments of 1 MiB in flight. A longer bucket takes more round trips.
BUCKET_BYTES_PER_RANK = 2 << 20
OTHERS_WARMUP, OTHERS_STEPS = 1, 2


def sleep_until(end: float) -> None:
    time.sleep(max(end - time.perf_counter(), 0))


class Messages(Workload):
    kinds = (ALONE, HOOK, SCAPE)
    pins_ranks = False  # the connections' threads may use any core
    measures_memory = False

    def __init__(self, args: argparse.Namespace) -> None:
        super().__init__(args)
        if args.device != "cpu":
            raise ValueError("the workload messages runs on CPUs")
        if not 0 <= args.compute < math.inf:
            raise ValueError("--compute must be finite and at least 0")
        if min(args.ddp_connections, args.warmup) < 1:
            raise ValueError("--ddp-connections and --warmup must be at least 1")
        for peer in args.peers or ():
            if names := sorted(SIZING_OPTIONS & peer.options.keys()):
                raise ValueError(f"this workload sends the recipe's bytes, and takes no {names[0]}")

    @staticmethod
    def add_arguments(parser: argparse.ArgumentParser) -> None:
        add, default = parser.add_argument, "(default: %(default)s)"
        add("--parameters", type=parameter_count, default="1B", help=f"such as 124M {default}")
        add("--compute", type=float, default=1.5, help=f"seconds of sleep per step {default}")
        add("--ddp-connections", type=int, default=8, help=f"to each peer {default}")
        parser.set_defaults(steps=6, warmup=9)  # between the audits of steps 8 and 16

    def default_peers(self) -> Sequence[str]:
        return HOOK, SCAPE

    def title(self) -> str:
        parameters, seconds = self.args.parameters, self.args.compute
        return f"the messages of {parameters:,} parameters, {1e3 * seconds:g} ms of sleep per step"

    def warmup(self, peer: Peer) -> int:
        return super().warmup(peer) if peer.is_scape else OTHERS_WARMUP

    def steps(self, peer: Peer) -> int:
        return super().steps(peer) if peer.is_scape else OTHERS_STEPS

    def start(self, peer: Peer, device: torch.device) -> Run:
        memory.keep_freed_memory()
        return self.all_reduces(device) if peer.kind == HOOK else self.stand_in(peer, device)

    def stand_in(self, peer: Peer, device: torch.device) -> Run:
        parameters = self.args.parameters * RECIPE_BYTES / STAND_IN_BYTES
        layers = max(math.ceil(parameters / LAYER), FEWEST_LAYERS)
        rows = max(round(parameters / layers / SIDE), 1)
        model = Model(layers, 1e3 * self.args.compute / layers, device, rows=rows)
        options = {**STAND_IN, "overlap_backward": True, "delay": 1}
        training = peers.training_of(model, peer, options)
        optimizer = training.optimizer

        def step() -> None:
            model(torch.ones(1, requires_grad=True)).sum().backward()
            training.update()
            (optimizer or model).zero_grad()

        def note() -> str:
            if optimizer is None or dist.get_rank() != 0:
                return ""
            return f"connections per peer: {connections_of(optimizer._replica.comm)}"

        return Run(step, self.args.parameters, optimizer, note=note)

    def all_reduces(self, device: torch.device) -> Run:
        interfaces = ",".join([os.environ["GLOO_SOCKET_IFNAME"]] * self.args.ddp_connections)
        with mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME=interfaces):
            group = dist.new_group()
        Communicator(group, device).tune()
        size, seconds = 2 * self.args.parameters, self.args.compute
        count = max(math.ceil(size / BUCKET_BYTES_PER_RANK / group.size()), FEWEST_LAYERS)
        # All buckets share these zeros. They are floats, which gloo adds faster than bfloat16.
        bucket = torch.zeros(math.ceil(size / count / 4))

        def step() -> None:
            start, works = time.perf_counter(), []
            for i in range(1, count + 1):
                sleep_until(start + seconds * (1 + 2 * i / count) / 3)
                works.append(dist.all_reduce(bucket, group=group, async_op=True))
            for work in works:
                work.wait()

        return Run(step, self.args.parameters)


WORKLOAD = Messages
