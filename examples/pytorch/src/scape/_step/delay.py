# SPDX-License-Identifier: Apache-2.0
"""What only an optimizer with `delay` has. A delayed step's tail, which is all that waits for other
replicas, runs beside the next step on a worker and on process groups of its own."""

from __future__ import annotations

import atexit
import os
import warnings
import weakref
from collections.abc import Callable
from contextlib import suppress

import torch
import torch.distributed as dist

from .._comm.communicator import Communicator, explain_errors
from .._comm.private_groups import PrivateGroups
from .._model.parallel import ModelParts
from .._torch.patches import Patch, wrap
from .agreement import StepAgreement
from .private_parts import PrivateParts
from .worker import ThreadWorker, Worker, worker_beside

_on_threads: weakref.WeakSet[Worker] = weakref.WeakSet()


@atexit.register
def _end_tails() -> None:
    """A thread has yet to start some of its tail's collectives, for which the other ranks wait. A
    stream has them all. An error is left to the next call that needs the step."""
    for worker in [*_on_threads]:
        with suppress(RuntimeError):
            worker.wait()


def _shut_down_after_tails(shutdown: Callable[..., None], group: dist.ProcessGroup) -> None:
    _end_tails()
    shutdown(group)


def _warn_of_lost_step(process: int) -> None:
    if process == os.getpid():
        warnings.warn(
            "scape: an optimizer with delay=1 is gone, and the weights lack its last step; call "
            "deliver() on all ranks after that step, or save the optimizer's state",
            stacklevel=1,
        )


class TailGroups:
    """Copies of the groups that the model, the node or the engines use while a tail runs.

    Attributes:
        replicas: `between` carries the StepAgreements, and `within` the tail's sums in a node.
        parts: for the tail's sums over the parts of the model.
        all: every copy.
    """

    def __init__(
        self,
        group: dist.ProcessGroup | None,
        node_size: int,
        parts: ModelParts,
        device: torch.device,
        copies: PrivateParts | None = None,
        node_options: object = None,
    ) -> None:
        """Collective, also over the groups of `parts` unless it is given their `copies`."""
        self.replicas = PrivateGroups(group, node_size, device, node_options)
        for made in filter(None, (self.replicas.within, self.replicas.between)):
            Communicator(made, device).connect(pairwise=False, direct=made is self.replicas.between)
        copies = copies or PrivateParts(parts, device)
        self.parts, self.all = copies.parts, [self.replicas, *copies.all]


class Delay:
    """An outcome is a step's skip flag and squared norm, as two float64 on the weights' device.

    Attributes:
        worker: runs the tails. Optimizers that share a step use the first one's.
        agreement: of the step in flight.
        has_arrived: whether the tail of the step in flight has ended, without an error.
        sent: the outcome of the last delayed step, once its tail has ended.
        delivered: the outcome of the last step whose changes are in the weights.
        skipped: the flag that the last call has learned, so each skipped step sets it once.
        overflowed: whether that call tells a loss scaler to lower its scale.
        sent_bytes, delivered_bytes: what the audits and buffers of those two steps took.
    """

    def __init__(self, groups: TailGroups, device: torch.device) -> None:
        self.groups, self._device = groups, device
        checks_waits = Communicator(groups.replicas.between, device).checks_waits
        self.worker: Worker = worker_beside(device, waits_for_peers=True, checks_waits=checks_waits)
        if isinstance(self.worker, ThreadWorker):
            _on_threads.add(self.worker)
            wrap(Patch.SHUTDOWN, _shut_down_after_tails)
        self.agreement: StepAgreement | None = None
        self.has_arrived = False
        self.sent, self.delivered = torch.zeros(2, 2, dtype=torch.float64, device=device)
        self.skipped = self.overflowed = torch.zeros((), dtype=torch.bool, device=device)
        self.sent_bytes = self.delivered_bytes = self._calls = 0
        self._started: dict[Communicator, torch.Tensor] = {}
        self._warning: weakref.finalize[[int], Delay] | None = None

    def start_maximum(self, values: torch.Tensor) -> Communicator:
        """Starts an all-reduce between the nodes, in place, which the result's wait() completes."""
        comm = Communicator(self.groups.replicas.between, self._device)
        comm.journal = self.groups.replicas.journal
        with explain_errors():
            comm.any_rank(values)
        self._started[comm] = values
        return comm

    def take_started(self) -> dict[Communicator, torch.Tensor]:
        """The results of start_maximum() since the last call, with their values."""
        started, self._started = self._started, {}
        return started

    def note_undelayed(self, outcome: torch.Tensor, received: int) -> None:
        self.delivered_bytes = received
        self.sent.zero_()
        self.delivered.copy_(outcome)
        self.skipped, self.overflowed = outcome[0] != 0, outcome[0] >= 1  # see drop.VOID

    def note_delayed(self, received: int, calls: int) -> None:
        """Call it between the last tail and this step's. If the last call lowered the scale, its
        own gradient still had the old one, and must not lower it again."""
        self.sent_bytes, self.skipped = received, self.sent[0] != 0
        self.overflowed = (self.sent[0] >= 1) > self.overflowed
        self._calls = calls
        self._warning = self._warning or weakref.finalize(self, _warn_of_lost_step, os.getpid())

    def overflow_due(self, calls: int) -> bool:
        """Whether the call after so many has to report an overflow. No tail may be running."""
        is_repeated = calls < self._calls
        return bool(self.overflowed if is_repeated else (self.sent[0] >= 1) & ~self.overflowed)

    def note_accounted_for(self) -> None:
        """The step in flight is delivered, saved or replaced by a load, so no end can lose it."""
        if self._warning is not None:
            self._warning.detach()
            self._warning = None
