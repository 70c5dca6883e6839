# SPDX-License-Identifier: Apache-2.0
"""PACI (arXiv 2606.07881) for torch.distributed.pipelining: 1F1B without a flush, and with one copy
of the weights. This file needs only torch; see docs/examples/paci.md.

Stage s of N, counted from 0, keeps N - s micro-batches in flight and steps its optimizer after
every `window` backward passes. At most ceil((N - 1 - s) / window) steps, the drift, then lie
between the forward and the backward pass of a micro-batch.

NCCL does not buffer sends, so the order of operations matters. Give each a logical time:

    forward pass of micro-batch m     2 m + s
    backward pass                     2 m + 2 N - 1 - s
    transfer of a pass's output       that pass's time + 1/2
    optimizer step                    its last backward pass's time + 3/4

An activation and a gradient that cross one link at the same time form one batch. All participants
of an operation give it the same time, and every rank issues its operations in that order. The
earliest unfinished one is therefore next on all its participants, and completes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, repeat
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.nn.parallel import DistributedDataParallel


class SchedulePACI:
    """Runs one stage per process. `loss_fn(output, target)` is the mean loss of a micro-batch.

    Attributes:
        drift_bound: the most optimizer steps between the two passes of a micro-batch.
        max_drift: the most so far, skipped steps included.
    """

    def __init__(
        self, stage: PipelineStage, window: int, loss_fn: Callable[[Any, Any], torch.Tensor]
    ) -> None:
        if torch.__version__ < "2.16":
            raise RuntimeError(f"PACI needs torch 2.16, found {torch.__version__}")
        if window < 1:
            raise ValueError(f"window is {window}, expected at least 1")
        if stage.group_size != stage.num_stages:
            raise ValueError(
                f"PACI needs one rank per stage, found {stage.group_size} for {stage.num_stages}"
            )
        if stage.p2p_per_edge:
            raise ValueError("PACI batches both directions of a link; unset pipeline_per_edge_p2p")
        wrappers = (DistributedDataParallel, FSDPModule)
        if any(isinstance(module, wrappers) for module in stage.submod.modules()):
            raise ValueError("PACI takes no DDP or FSDP module; let the optimizer sync replicas")
        self._stage, self._window, self._loss_fn = stage, window, loss_fn
        # The stage's buffers are indexed by micro-batch modulo this, so their number is fixed.
        self._slots = stage.num_stages - stage.stage_index
        self._connected = self._running = False
        self._shape: torch.Size | None = None
        self._loss: torch.Tensor | None = None  # the last stage has one micro-batch in flight
        self.drift_bound, self.max_drift = -(-(self._slots - 1) // window), 0

    def windows(self, batches: Iterable[Any], steps: int) -> Iterator[torch.Tensor | None]:
        """Fills the pipeline, yields whenever this stage's optimizer is to step, and drains it.

        The gradients are then the window's mean. The last stage yields the window's mean loss, the
        others None. All ranks pass the same `steps` and run the loop to its end. Its body may
        communicate among the stage's replicas, and has to wait for that, but not between stages.

        `batches` has `steps * window` pairs of input tensor and target. The first and the last
        stage read it, and need the same pairs.
        """
        stage = self._stage
        if steps < 1:
            raise ValueError(f"steps is {steps}, expected at least 1")
        if self._running:
            raise RuntimeError("the last loop over windows() has not ended, so passes are pending")
        if not torch.is_grad_enabled():
            raise RuntimeError("windows() trains, and cannot run under no_grad")
        if torch.is_autocast_enabled(torch.device(stage.device).type):
            raise RuntimeError(
                "autocast around windows() would cache the first weights for the whole run; "
                "enter it in the module's forward"
            )
        reads = stage.is_first or stage.is_last
        return self._run(iter(batches) if reads else repeat((None, None)), steps * self._window)

    def _run(self, batches: Iterator[Any], count: int) -> Iterator[torch.Tensor | None]:
        stage, slots, window = self._stage, self._slots, self._window
        self._running = True
        if not self._connected:
            first = self._next(batches)
            self._connect(*first)
            batches = chain([first], batches)

        steps_at_forward = [0] * slots
        warm_up = min(slots, count)
        for m in range(warm_up):
            _transfer(stage.get_fwd_recv_ops(m))
            self._forward(m, *self._next(batches))
            self._send_activation(m, gradient_slot=0 if m == slots - 1 else None)

        total: Any = 0
        for m in range(count):
            slot, refill = m % slots, m + slots < count
            if m + slots > count:  # no activation was left to send along
                _transfer(stage.get_bwd_recv_ops(slot))
            stage.backward_one_chunk(slot, loss=self._loss)
            if self._loss is not None:
                total, self._loss = total + self._loss.detach(), None
            self.max_drift = max(self.max_drift, m // window - steps_at_forward[slot])
            _transfer(
                stage.get_bwd_send_ops(slot) + (stage.get_fwd_recv_ops(slot) if refill else [])
            )

            if (m + 1) % window == 0:
                # Autograd refuses weights that changed after the forward pass. PACI wants them.
                with torch.autograd._unsafe_preserve_version_counter((*stage.submod.parameters(),)):
                    yield total if stage.is_last else None
                total = 0

            if refill:
                steps_at_forward[slot] = (m + 1) // window
                self._forward(slot, *self._next(batches))
                self._send_activation(slot, gradient_slot=(m + 1) % slots)
        self._running = False

    def _connect(self, inputs: torch.Tensor, target: Any) -> None:
        """Lets a schedule of torch's agree on the shapes and open the links between the stages."""
        self._stage.has_backward = True
        schedule = ScheduleGPipe(self._stage, self._slots, self._loss_fn)
        schedule._initialize_stage((inputs,), {}, target)
        self._connected = True

    def _next(self, batches: Iterator[Any]) -> tuple[Any, Any]:
        if (batch := next(batches, None)) is None:
            raise ValueError("batches has fewer than steps * window micro-batches")
        inputs, target = batch
        if self._stage.is_first:
            if self._shape not in (None, inputs.shape):  # the receive buffers have one size
                raise ValueError(f"a micro-batch has {inputs.shape}, the first had {self._shape}")
            self._shape = inputs.shape
        return inputs, target

    def _forward(self, slot: int, inputs: torch.Tensor, target: Any) -> None:
        output = self._stage.forward_one_chunk(slot, (inputs,), save_forward_output=False)
        if self._stage.is_last:
            self._loss = self._loss_fn(output, target) / self._window

    def _send_activation(self, slot: int, gradient_slot: int | None) -> None:
        stage = self._stage
        receives = [] if gradient_slot is None else stage.get_bwd_recv_ops(gradient_slot)
        _transfer(stage.get_fwd_send_ops(slot) + receives)
        stage.release_fwd_send_outputs(slot)


def _transfer(operations: list[dist.P2POp]) -> None:
    """Always as a batch, since NCCL may give single operations another communicator. On a GPU the
    stream waits, not the host, which keeps the optimizer's collectives from running beside it."""
    for work in dist.batch_isend_irecv(operations) if operations else ():
        work.wait()
