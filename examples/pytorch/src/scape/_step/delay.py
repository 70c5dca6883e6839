# SPDX-License-Identifier: Apache-2.0
"""The state and process groups of an optimizer with `delay`.

The "tail" of a delayed step is the part that waits for other replicas. It runs concurrently with
the next training step, on its own worker and process groups.
"""

from __future__ import annotations

import atexit
import os
import sys
import warnings
import weakref
from collections.abc import Callable
from contextlib import suppress

import torch
import torch.distributed as dist

from .._comm import launch_order
from .._comm.communicator import Communicator, explain_errors
from .._comm.lifeline import PeerError
from .._comm.private_groups import PrivateGroups
from .._comm.through_first import ThroughFirst
from .._comm.transport import is_staged
from .._model.parallel import ModelParts
from .._torch.patches import Patch, wrap
from .._watch.agreement import StepAgreement
from .private_parts import PrivateParts
from .worker import ThreadWorker, Worker, worker_beside

_on_threads: weakref.WeakSet[Worker] = weakref.WeakSet()


@atexit.register
def _end_tails() -> None:
    """Waits for the delayed steps that run on threads, because other ranks wait for collectives
    that those threads have yet to start. A CUDA stream already has all of its collectives enqueued.
    Errors are suppressed here, and raised by the next call that needs the step."""
    for worker in [*_on_threads]:
        with suppress(RuntimeError):
            worker.wait()


def _shut_down_after_tails(shutdown: Callable[..., None], group: dist.ProcessGroup) -> None:
    _end_tails()
    shutdown(group)


def _warn_of_lost_step(process: int) -> None:
    """A script that ends with a PeerError can no longer follow this advice."""
    if process == os.getpid() and not isinstance(getattr(sys, "last_value", None), PeerError):
        warnings.warn(
            "scape: an optimizer with delay=1 is gone, and the weights lack its last step; call "
            "deliver() on all ranks after that step, or save the optimizer's state",
            stacklevel=1,
        )


class TailGroups:
    """Duplicate process groups for the background part (the tail) of a delayed step. The tail
    cannot use the originals, because the model, the node or the engines use them concurrently.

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
        copies: PrivateParts | None,
        node_options: object,
    ) -> None:
        """Collective over `group`. It is also collective over the model-parallel groups in `parts`,
        unless `copies` already provides their duplicates."""
        # The tail's sums wait for ranks whose messages are late. So if those messages go through
        # the host, the sums do too, and no NCCL kernel waits for the link.
        on_host = is_staged(group, device)
        self.replicas = PrivateGroups(
            group, node_size, device, node_options, on_host, is_delayed=True
        )
        for made in filter(None, (self.replicas.within, self.replicas.between)):
            Communicator(made, device).connect(pairwise=False, direct=made is self.replicas.between)
        copies = copies or PrivateParts(parts, device, on_host=on_host)
        self.parts, self.all = copies.parts, [self.replicas, *copies.all]


class Delay:
    """Tracks the delayed step in flight, and the outcomes of recent steps.

    An outcome is a step's skip flag and squared gradient norm, as two float64 values on the
    weights' device. A tail is the part of a delayed step that runs in the background.

    Attributes:
        worker: runs the tails. Optimizers that share a step use the first one's.
        agreement: the StepAgreement of the step in flight.
        has_arrived: whether the tail of the step in flight has ended, without an error.
        sent: the outcome of the last delayed step, once its tail has ended.
        delivered: the outcome of the last step whose update has been applied to the weights.
        has_delivered: whether there is such a step.
        skipped: whether the last step() learned of a skipped step. Each skip is reported once.
        overflowed: whether that call tells a loss scaler to lower its scale.
        is_prompt: whether `overflowed` is of that call's own gradients.
        sent_bytes, delivered_bytes: the bytes received for audits and buffer broadcasts in the
            steps that `sent` and `delivered` describe.
    """

    def __init__(self, groups: TailGroups, device: torch.device) -> None:
        self.groups, self._device = groups, device
        checks_waits = Communicator(groups.replicas.between, device).checks_waits
        self.worker: Worker = worker_beside(device, waits_for_peers=True, checks_waits=checks_waits)
        if isinstance(self.worker, ThreadWorker):
            _on_threads.add(self.worker)
            wrap(Patch.SHUTDOWN, _shut_down_after_tails)
        self.agreement: StepAgreement | None = None
        self.has_arrived = self.has_delivered = False
        self.sent, self.delivered = torch.zeros(2, 2, dtype=torch.float64, device=device)
        self.skipped = self.overflowed = torch.zeros((), dtype=torch.bool, device=device)
        self.sent_bytes = self.delivered_bytes = self._calls = 0
        self._started: dict[Communicator, torch.Tensor | None] = {}
        self._warning: weakref.finalize[[int], Delay] | None = None
        launch_order.warn_under_delay(groups.replicas.between, device)

    def start_maximum(self, values: torch.Tensor) -> Communicator:
        """Starts an in-place maximum all-reduce between the nodes. To complete it, call wait() on
        the returned communicator."""
        comm = Communicator(self.groups.replicas.between, self._device)
        comm.journal = self.groups.replicas.journal
        with explain_errors():
            comm.any_rank(values)
        self._started[comm] = values
        return comm

    def start_through_first(self, values: torch.Tensor, is_needed: bool) -> Communicator:
        """Like start_maximum(), but for `values` on the host, and as ThroughFirst describes."""
        with explain_errors():
            comm = ThroughFirst(self.groups.replicas.between, values, is_needed)
        self._started[comm] = None
        return comm

    def take_started(self) -> dict[Communicator, torch.Tensor | None]:
        """Returns and forgets the all-reduces that start_maximum() has begun since the last call,
        as a map from communicator to the tensor on the weights' device, if it has one."""
        started, self._started = self._started, {}
        return started

    def note_undelayed(self, outcome: torch.Tensor, received: int) -> None:
        self.delivered_bytes, self.has_delivered = received, True
        self.sent.zero_()
        self.delivered.copy_(outcome)
        self.skipped = self.overflowed = outcome[0] != 0
        self.is_prompt = False

    def note_delayed(self, received: int, calls: int, overflow: torch.Tensor | None) -> None:
        """Records the previous step's outcome, after its background work has ended and before this
        step's begins.

        `overflow` is this step's own flag, if the ranks have agreed on it. Otherwise the scaler
        learns of an overflow one step late, and never twice in a row: the second gradient was
        computed before the loss scale was lowered, so it must not lower the scale again.
        """
        self.sent_bytes, self.skipped = received, self.sent[0] != 0
        self.overflowed = self.skipped > self.overflowed if overflow is None else overflow.clone()
        self.is_prompt = overflow is not None
        self._calls = calls
        self._warning = self._warning or weakref.finalize(self, _warn_of_lost_step, os.getpid())

    def overflow_due(self, calls: int) -> bool:
        """Returns whether the step() that follows `calls` earlier ones must report an overflow to
        the loss scaler. No delayed step may be running in the background."""
        is_repeated = calls < self._calls
        return bool(self.overflowed if is_repeated else (self.sent[0] != 0) & ~self.overflowed)

    def note_accounted_for(self) -> None:
        """Cancels the warning that deleting the optimizer loses a step. Call it once the step in
        flight has been applied, saved or replaced by a loaded state."""
        if self._warning is not None:
            self._warning.detach()
            self._warning = None
