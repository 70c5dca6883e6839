# SPDX-License-Identifier: Apache-2.0
"""Counts what a rank sends to certain others over gloo, with the kernel's counters per socket."""

from contextlib import contextmanager
from types import SimpleNamespace

import torch.distributed as dist
from scape._comm.host import sockets
from scape.optimizer import SparseOptimizer


def connections():
    """The payload written so far, without retransmissions, by (own address, peer's address)."""
    return {ends: each.state.written for ends, each in sockets.connections().items()}


def await_masks(optimizer):
    """Their all-gather outlasts a step, and is to count exactly once."""
    if isinstance(optimizer, SparseOptimizer):
        optimizer._replica.settle()
        for parameter_set in optimizer._replica.parameter_sets:
            parameter_set.engine.core.wait_for_masks(0)


@contextmanager
def sent_to(ranks, optimizer):
    """Collective. Afterwards `.bytes` is what went to these global ranks, gloo's headers too."""
    await_masks(optimizer)
    sent, before = SimpleNamespace(), connections()
    yield sent
    await_masks(optimizer)
    after = connections()
    every = [None] * dist.get_world_size()
    dist.all_gather_object(every, list(after))
    theirs = {(peer, own) for r in ranks if r != dist.get_rank() for own, peer in every[r]}
    sent.bytes = sum(after[ends] - before.get(ends, 0) for ends in theirs & after.keys())
