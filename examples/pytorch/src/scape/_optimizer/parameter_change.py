# SPDX-License-Identifier: Apache-2.0
"""Changes which parameters an optimizer trains: after add_param_group(), after unfreezing, and for
a saved state from before or after those. The options that a recipe has chosen change the same way.

Like a regroup, it builds a second Replica, and keeps the first until the second has its state.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from .._comm.collectives import maximum_over
from .._comm.communicator import PeerError
from .._comm.consistency import expect_agreement
from .._comm.private_groups import PrivateGroups
from .._model import recipe
from .._model.inventory import ModelInventory
from .._model.options import Options
from .._model.parallel import ModelParts
from .._regroup.transfer import copy_tensors
from .._state.carry_over import carry_over
from .._step.backward import displace_others
from .._step.delay import TailGroups
from .._step.gradient_queue import get_gradient
from .._step.local_optimizer import LocalOptimizer
from .._step.replica import OwnGroups, Replica
from .._step.worker import expect_no_capture
from .training import HAS_RANK_LOCAL, Training, on_own_device


def tensors_with_state(training: Training) -> set[torch.Tensor]:
    """Returns the listed parameters that have a state, even if they are frozen by now."""
    return {p.tensor for p in training.parameters if p.listed}


@torch.no_grad()  # type: ignore[untyped-decorator]
@on_own_device
def train_new_parameters(training: Training) -> None:
    """Starts to train the listed parameters that have come to need a gradient. Call it between the
    backward passes and the step. If there are any, the call is collective, and applies a delayed
    step in flight. They get rank 0's weights, and all others keep their state."""
    training.replica.expect_working()
    training.follow_groups()
    if not (new := training.tracker.new_tensors()):
        return
    expect_no_capture(training.device)
    try:
        _add(training, new)
    except PeerError as error:
        hint = "This rank was adding or unfreezing parameters, as all must before the same step"
        error.args = (f"{error}. {hint}",)
        raise


def _add(training: Training, new: list[torch.Tensor]) -> None:
    old = training.replica
    if _has_begun_step(old):
        if any(get_gradient(tensor) is not None for tensor in new):
            old.audit.warn(
                "with overlap_backward, parameters that are added or unfrozen after a step's first "
                "backward pass are trained from the next step on"
            )
        return
    training.settle("adding parameters")
    _continue_with(training, tensors_with_state(training).union(new), training.options)


@torch.no_grad()  # type: ignore[untyped-decorator]
@on_own_device
def _change_options(training: Training, options: Options) -> None:
    """Collective. Continues with other options, and applies a delayed step in flight."""
    training.settle("a change of the recipe's options")
    _continue_with(training, tensors_with_state(training), options)


def can_leave_delay_off(training: Training) -> bool:
    """Whether the script has asked for a delay in none of the optimizers that share the step."""
    return all(recipe.can_do_without(each.options, "delay") for each in _sharing_step(training))


def leave_delay_off(training: Training, why: str) -> None:
    """Collective. Turns the delay off in all optimizers that share the step, and keeps their
    state."""
    for each in _sharing_step(training):
        options = recipe.without(each.options, {"delay": why})
        if options.delay == each.options.delay:
            each.options = options
        else:
            _change_options(each, options)


def match_followers(training: Training) -> None:
    """Collective. Turns the delay off in the optimizers of `also_steps` if `training` has none."""
    if not training.options.delay and any(other.options.delay for other in training.followers):
        leave_delay_off(training, "an optimizer that shares its step goes without")


def _sharing_step(training: Training) -> list[Training]:
    first = training.leader or training
    return [first, *first.followers]


def _continue_with(training: Training, chosen: set[torch.Tensor], options: Options) -> None:
    old = training.replica
    with training_only(training, chosen, options):
        old.notice_edits()
        old.deliver()
        if training.has_state:
            carry_over(old, training.replica)


@contextmanager
def training_only(
    training: Training, chosen: set[torch.Tensor], options: Options
) -> Iterator[None]:
    """Collective. Switches to a Replica of the `chosen` parameters and these `options`, which the
    block must give its state. If a parameter is invalid on any rank or the block raises, the old
    Replica stays."""
    old, before = training.replica, (training.inventory, training.options)
    known = tensors_with_state(training)
    try:
        training.options = options
        training.use(new := _make_replica(training, chosen))
        yield
        added = enumerate(p.tensor for p in training.inventory.synced if p.tensor not in known)
        copy_tensors(new.replicas, 0, {str(i): tensor for i, tensor in added})
    except BaseException:
        training.inventory, training.options = before
        training.use(old)
        raise
    if old.delay is not None:
        old.delay.note_accounted_for()
    for tensor in known - chosen:
        training.optimizer.state.pop(tensor, None)
    if training.leader is not None:
        training.leader.replica.audit.ignore(chosen)
    training.announce_recipe()
    displace_others(training.hooks, chosen - known)
    training.watch_graphs()
    training.attach(training.has_state)


def _has_begun_step(replica: Replica) -> bool:
    """Collective. Returns whether a backward pass has given gradients to any rank's engines."""
    flag = torch.tensor([replica.in_step], dtype=torch.uint8, device=replica.comm.memory.device)
    if replica.groups.private is not None and replica.queue is not None:
        for group in replica.replicas.group, *replica.parts.meshes.values():
            maximum_over(group, flag)
    return bool(flag) or replica.in_step


def _make_replica(training: Training, chosen: set[torch.Tensor]) -> Replica:
    old = training.replica
    for parameter_set in old.parameter_sets:
        # Collectives of two process groups must not run at the same time.
        parameter_set.engine.core.wait_for_masks(parameter_set.engine.stream())
    inventory, parts = training.agree_between_replicas(old.replicas.group, chosen)
    error = None
    theirs = {p for second in old.second for p in second.parameters()}
    if both := [p.name for p in inventory.entries if p.tensor in theirs]:
        error = ValueError(f"parameter '{both[0]}' is also in the optimizer of average_gradients")
    if training.options.delay and inventory.local and (parts.groups or training.shares_step()):
        error = ValueError(
            f"the recipe's delay cannot train the rank-local '{inventory.local[0].name}', and only "
            "a whole replica can leave it off; pass delay=0"
        )
    expect_agreement([old.replicas.group, *parts.meshes.values()], {}, error)
    if inventory.local:
        training.options = recipe.without(training.options, HAS_RANK_LOCAL)
    parts, groups = _groups_for(training, inventory, parts)
    constrained = {p.tensor for p in training.inventory.synced if p.is_constrained}
    for p in inventory.synced:
        p.is_constrained = p.tensor in constrained
    training.inventory, param_groups = inventory, training.optimizer.param_groups
    training.options = recipe.fit_default(training.options, param_groups, chosen)
    own = LocalOptimizer(inventory.local, training.rank_local, training.options.rule, old.replicas)
    new = training.make_replica(old.replicas, parts, own, groups)
    is_alike = parts is old.parts and groups.private is old.groups.private
    new.overlap_masks = old.overlap_masks and (new.overlap_masks or is_alike)
    training.limit_mask_overlap(new)
    new.succeed(old)
    new.audit.succeed(old.audit, old.calls)
    engine = training.options.for_engine(training.optimizer.max_grad_norm)
    engine["keep_weight_residual"] = any(s.engine.weight_residual_kept for s in old.parameter_sets)
    new.start_engines(engine, training.settings())
    return new


def _groups_for(
    training: Training, inventory: ModelInventory, parts: ModelParts
) -> tuple[ModelParts, OwnGroups]:
    """Returns the present groups, unless the options need others, or the new parameters are split
    over further ranks."""
    old, options = training.replica, training.options
    private, tail, copies = old.groups
    if parts.meshes.keys() <= old.parts.meshes.keys():
        parts = old.parts
        parts.include(p.tensor for p in inventory.synced)
    elif old.regrouped:
        raise ValueError(
            "scape: after regroup(), new parameters can only be split over the ranks that the "
            "trained ones are split over; let one of them need a gradient from the start"
        )
    else:
        parts.stage, tail = old.parts.stage, None
    group, size, device = old.replicas.group, training.node_size, training.device
    if options.runs_beside_model:
        private = private or PrivateGroups(
            group, size, device, options.node_pg_options, is_delayed=bool(options.delay)
        )
    elif not old.regrouped:
        private = None
    if options.delay:
        tail = tail or TailGroups(group, size, parts, device, None, options.node_pg_options)
    return parts, OwnGroups(private, tail if options.delay else None, copies)
