# SPDX-License-Identifier: Apache-2.0
"""Implements average_gradients(), which gives a second optimizer the ranks' mean gradient."""

import torch

from .._model.parameters import local
from .._model.storage import expect_present
from .._step.second_optimizer import SecondOptimizer, named_parameters
from .._watch.audit import listed
from .parameter_change import can_leave_delay_off, leave_delay_off
from .training import Training


def add_second_optimizer(
    training: Training, optimizer: torch.optim.Optimizer, is_sparse: bool
) -> None:
    """Collective. `is_sparse` says that `optimizer` is one of scape's, which is refused."""
    if not can_leave_delay_off(training):
        raise ValueError(
            "scape: average_gradients() waits for the network in every step, and needs that "
            "step's norm and decision to skip, so it does not work with delay"
        )
    if training.replica.regrouped:
        raise ValueError("scape: average_gradients() does not work together with regroup()")
    if is_sparse or optimizer in [second.optimizer for second in training.replica.second]:
        raise ValueError("scape: the gradients of this optimizer are averaged already")
    theirs = [p for group in optimizer.param_groups for p in group["params"]]
    in_both = set(theirs)
    if both := [p.name for p in training.parameters if p.listed and p.tensor in in_both]:
        raise ValueError(f"scape: both optimizers have {listed(both)}")
    if training.declared.names_any(theirs):
        raise ValueError(
            "scape: split and tied do not extend to a second optimizer; make its parameters "
            "DTensors, or leave them to this one"
        )
    own, replicas = training.rank_local.tensors(theirs), training.replica.replicas
    model = training.rank_local.model
    for p, name in named_parameters(optimizer, model).items():
        if p not in own:
            expect_present(p, name)
    leave_delay_off(training, "average_gradients() waits in every step")
    training.replica.copy_from_first(local(p) for p in theirs if p not in own)
    factor = training.options.gradient_divide_factor or replicas.size
    training.replica.add_second(SecondOptimizer(optimizer, replicas, own, factor, model))
