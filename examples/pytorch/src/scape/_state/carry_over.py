# SPDX-License-Identifier: Apache-2.0
"""Moves the state from one Replica to another on the same ranks, which trains other parameters.

The records go through host memory and the loader that reshards for checkpoints and regroups. Like
a lost shard, a new parameter has no source there, so its state is zero. Its step count is zero too,
so bias correction treats it as torch.optim does.
"""

from dataclasses import replace

import torch

from .._engine.parameter_set import ParameterSet
from .._step.replica import Replica
from .geometry import layout_of
from .in_flight import delay_notes, restore_delay
from .record import Record
from .reshard import Resharding, Summary


def carry_over(old: Replica, new: Replica) -> None:
    """Collective. Gives `new`, which has taken no step, the state of `old`, which stays as it is.
    No delayed step may be in flight. Parameters are matched by identity."""
    source_of = {p.tensor: each for each in old.parameter_sets for p in each.parameters}
    for parameter_set in new.parameter_sets:
        sources = (source_of[p.tensor] for p in parameter_set.parameters if p.tensor in source_of)
        # A set of only new parameters takes just the step counts, which every old set has.
        _carry_set(next(sources, old.parameter_sets[0]), parameter_set, new)
    local_states = {p.tensor: state for p, state in old.local.state.items()}
    for p in new.local.parameters:
        new.local.load(p, local_states.get(p.tensor, {}))
    if new.muon.hidden:
        # Without a model, a parameter's name follows its place in the groups.
        names, kept = {p.tensor: p.name for p in new.muon.hidden}, old.muon.momenta
        pairs = ((names.get(p.tensor), kept.get(p.name)) for p in old.muon.hidden)
        new.muon.adopt(new.replicas, {n: m for n, m in pairs if n and m is not None})
    new.calls, new.repeats, new.change = old.calls, old.repeats, old.change
    restore_delay(new, delay_notes(old))


def _carry_set(old: ParameterSet, new: ParameterSet, replica: Replica) -> None:
    places = {p.tensor: j for j, p in enumerate(old.parameters)}
    indices = [places.get(p.tensor) for p in new.parameters]
    record = Record(old.engine.core.save(old.engine.stream()))
    record.core.verify()
    record.layout = replace(record.layout, starts=layout_of(old).starts)
    replicas, rank = replica.replicas, replica.replicas.rank
    summaries = {rank: Summary.of(record, with_layout=rank < replica.ranks_per_node)}
    resharding = Resharding(new, indices, summaries, lambda _: record, replicas, by_name=False)
    _, restore = resharding.read(new.engine, rank, exchange=True)
    restore()
    steps = old.engine.steps.tolist()
    new.engine.steps.copy_(torch.tensor([0 if j is None else steps[j] for j in indices]))
    new.engine.has_moved = old.engine.has_moved
    new.withheld = {i for i, j in enumerate(indices) if j in old.withheld}
    new.turns = old.turns.select(indices)
