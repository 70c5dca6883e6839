# SPDX-License-Identifier: Apache-2.0
"""Implements deliver(), which applies the delayed step in flight.

The script cannot repeat its edits after a run's last update. So one rule holds for deliver() and
flush(): a tensor that the script has written to since the last step stays as it is.
"""

from contextlib import nullcontext

import torch

from .._comm.collectives import maximum_over
from .._state.in_flight import edit_flags
from .._step.replica import Status
from .._step.worker import expect_no_capture
from .._watch.weight_sample import Slot
from .training import Training, on_own_device


def edited_tensors(training: Training) -> list[Slot]:
    """Collective. Returns the tensors that a script has written to since the last step, on any
    replica. Waits for the device."""
    replica, watch = training.replica, training.replica.edits.weights
    flags = edit_flags(replica).to(replica.replicas.carrier, torch.uint8)
    # Under Join, the ranks get here at different times, and Join's end makes their weights equal.
    if (training.leader or training).attendance is None:
        maximum_over(replica.replicas.group, flags)
    return [slot for slot, is_edited in zip(watch.slots, flags.tolist()) if is_edited]


def keep(slots: list[Slot]) -> None:
    """Makes the next weight update leave these tensors as they are."""
    for parameter_set, i in slots:
        parameter_set.kept.add(i)


@torch.no_grad()  # type: ignore[untyped-decorator]
@on_own_device
def deliver(training: Training, keeps_all: bool = False) -> None:
    """Collective. It includes the optimizers of `also_steps`. With `keeps_all`, the step ends
    without changing any weight."""
    if training.replica.status is Status.LEFT:
        return
    training.replica.expect_working()
    pending = [each for each in (training, *training.followers) if each.replica.in_flight]
    if pending:
        # Under Join, the ranks get here at different times.
        with training.order.call("deliver()") if training.attendance is None else nullcontext():
            _deliver(training, pending, keeps_all)


def _deliver(training: Training, pending: list[Training], keeps_all: bool) -> None:
    for each in pending:
        expect_no_capture(training.device)
        each.replica.arrive()
    for each in pending:
        each.settle("deliver()")
        for parameter_set in each.replica.parameter_sets:
            parameter_set.table.expect_unchanged()
    for each in pending:
        replica = each.replica
        kept = replica.edits.weights.slots if keeps_all else edited_tensors(each)
        keep(kept)
        replica.deliver()
        replica.edits.after_delivery(kept)
    training.replica.end_call()
    for each in pending:
        each.replica.audit.expect_equal_hyperparameters()
