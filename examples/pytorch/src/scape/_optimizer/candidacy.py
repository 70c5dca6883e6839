# SPDX-License-Identifier: Apache-2.0
"""What an optimizer and its `also_steps` report to the other ranks in a regroup, and the reasons
why they may be unable to take part."""

from collections.abc import Sequence
from typing import Any

import torch

from .._comm.error_text import without_prefix
from .._core import MOST_STEPS_APART
from .._model.selection import named_tensors
from .._regroup.admission import within_replica
from .._regroup.leader_settings import LeaderSettings, SetNotes, options_of
from .._state.saved_settings import kept_names, record_of
from .training import Training


def refusal_of(trainings: Sequence[Training]) -> str | None:
    """Returns the reason why these optimizers cannot regroup, or None if they can."""
    first, *others = replicas = [each.replica for each in trainings]
    if trainings[0].leader is not None:
        return "this optimizer is in another one's also_steps; regroup that one"
    slack = MOST_STEPS_APART if any(each.interrupted for each in replicas) else 0
    for other in others:
        if not first.parts.has_replicas_of(other.parts):
            return (
                "the process_group of an optimizer in also_steps has ranks that this one's lacks, "
                "so the new group does not say who its replicas are"
            )
        if abs(first.calls - other.calls) > slack:
            return (
                f"it is at step {first.calls} and an optimizer of its also_steps at step "
                f"{other.calls}; load states of the same step into all of them"
            )
    return next(filter(None, map(_own_refusal, trainings)), None)


def _own_refusal(training: Training) -> str | None:
    if training.replica.second:
        return "regroup cannot move the state of the optimizer given to average_gradients"
    if unknown := training.tracker.follow(training.optimizer.param_groups):
        return f"{unknown} has another shape, dtype or sharding"
    spans = training.replica.parts.spans
    if name := next((p.name for p in training.inventory.synced if spans(p.tensor)), None):
        return (
            f"the device mesh of parameter '{name}' spans the replicas, and cannot change; "
            "shard over a mesh of one replica"
        )
    try:
        training.settings()
        for parameter_set in training.replica.parameter_sets:
            parameter_set.table.expect_unchanged()
    except (RuntimeError, ValueError) as error:
        return without_prefix(error)
    return None


def shared_facts(trainings: Sequence[Training]) -> dict[str, Any]:
    """Collective within the replica. Returns the settings that a joining rank must already share
    with the others, because a regroup does not transfer them.

    Ranks of one group may hold different experts, so each rank lists the settings of all model
    partitions of the optimizers in `also_steps`.
    """
    facts = _own_facts(trainings[0])
    for i, other in enumerate(trainings[1:]):
        own = {what: str(value) for what, value in _own_facts(other).items()}
        for j, part in enumerate(within_replica([*other.replica.parts.meshes.values()], own)):
            facts.update({f"{what} in part {j} of also_steps[{i}]": x for what, x in part.items()})
    return facts


def _own_facts(training: Training) -> dict[str, Any]:
    facts = training.option_facts()
    # A newcomer's recipe yields to the settings that the run has.
    facts.update(dict.fromkeys(kept_names(training.options), "the default"))
    facts["the number of replicas per node"] = training.node_size
    facts["the number of parameter groups"] = len(training.optimizer.param_groups)
    facts["the place within its replica"] = training.replica.parts.position()
    facts.update(training.inventory.facts())
    for i, p in enumerate(p for p in training.replica.synced if not p.is_stand_in):
        where = f"in group {p.group}" if p.listed else "in no group"
        facts[f"parameter '{p.saved_name}'"] = f"number {i} of the layout, {where}"
    return facts


def place_of(training: Training) -> tuple[str, int]:
    """Which part of the model this rank has, and its position in its node."""
    parts = training.replica.parts
    part = [group.rank() for group in parts.meshes.values()] if training.leader else []
    return str(part), training.replica.replicas.rank % training.node_size


def offered_settings(training: Training) -> LeaderSettings:
    options = [*map(options_of, training.optimizer.param_groups)]
    sets = [*map(SetNotes.of, training.replica.parameter_sets)]
    limit, kept = training.optimizer.max_grad_norm, record_of(training.options)
    schedule = training.replica.schedule.notes()
    return LeaderSettings(options, limit, sets, schedule, kept)


def trained_tensors(training: Training) -> dict[str, torch.Tensor]:
    """Returns the synced parameters by name. A duplicate name gets an index appended."""
    tensors: dict[str, torch.Tensor] = {}
    for i, p in enumerate(training.inventory.synced):
        is_taken = p.name in tensors or p.name in training.inventory.others
        tensors[f"{p.name} ({i})" if is_taken else p.name] = p.tensor
    return tensors


def untrained_tensors(training: Training) -> dict[str, torch.Tensor]:
    """Returns the buffers and frozen parameters that all ranks share. They are looked up again by
    name, because a forward pass may have replaced some."""
    present = dict(named_tensors(training.rank_local.model))
    return {name: present.get(name, first) for name, first in training.inventory.others.items()}
