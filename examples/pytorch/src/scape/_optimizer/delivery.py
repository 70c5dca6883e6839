# SPDX-License-Identifier: Apache-2.0
"""Implements deliver(), which applies the delayed step in flight."""

from __future__ import annotations

import torch

from .._step.life_cycle import Status
from .._step.worker import expect_no_capture
from .training import Training, on_own_device


@torch.no_grad()  # type: ignore[untyped-decorator]
@on_own_device
def deliver(training: Training) -> None:
    """Collective. It includes the optimizers of `also_steps`."""
    if training.replica.status is Status.LEFT:
        return
    training.replica.expect_working()
    pending = [each for each in (training, *training.followers) if each.replica.in_flight]
    for each in pending:
        expect_no_capture(training.device)
        each.replica.settle(None if each.replica.is_emptied else "deliver()")
        each.follow_groups()
        for parameter_set in each.replica.parameter_sets:
            parameter_set.table.expect_unchanged()
    changed = [each for each in pending if not each.replica.edits.finds_replaced()]
    for each in changed:
        each.step_hooks.before_update(each.parameters)
    for replica in (each.replica for each in pending):
        replica.notice_edits(is_last=True)
        replica.deliver()
        replica.edits.after_step()
        replica.edits.warn()
    if pending:
        training.replica.end_call()
    for each in changed:
        each.step_hooks.repeat(each.optimizer, each.replica.audit)
