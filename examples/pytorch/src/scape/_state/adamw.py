# SPDX-License-Identifier: Apache-2.0
"""Converts between the sharded moments and the state of torch.optim.AdamW."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from .._comm.collectives import sum_over
from .._comm.communicator import Communicator
from .._engine.parameter_set import ParameterSet
from .._engine.turns import Turns
from .._model.parallel import describe, is_distributed, placed_like
from .._model.parameters import local
from .._model.storage import expect_present
from .._step.replica import Replica
from .in_flight import expect_delivered, restore_delay

MOMENTS = ("exp_avg", "exp_avg_sq")
Entries = dict[torch.Tensor, dict[str, Any]]  # by parameter, like an optimizer's `state`


def is_adamw_state(state_dict: dict[str, Any]) -> bool:
    entries, groups = state_dict["state"].values(), state_dict["param_groups"]
    return all("betas" in group for group in groups) and all(
        isinstance(entry, dict) and {"step", *MOMENTS} <= entry.keys() for entry in entries
    )


def _shaped(elements: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    return elements.as_strided(like.shape, like.stride())


def export_state(replica: Replica, allow_in_flight: bool = False) -> Entries:
    """Collective. Returns AdamW's state for each parameter. The moments of a plain tensor are CPU
    tensors, and those of a DTensor are DTensors. With `allow_in_flight`, they may include a delayed
    step that the weights still lack. AdamS gives a second moment of zeros.
    """
    if not allow_in_flight:
        expect_delivered(replica, "AdamW's state")
    for parameter_set in replica.parameter_sets:
        parameter_set.table.expect_shapes()
    entries: Entries = {}
    for each in replica.parameter_sets:
        shards = dict(zip(MOMENTS, (each.engine.first_moment, each.engine.second_moment)))
        for i, (p, step) in enumerate(zip(each.parameters, each.engine.steps.tolist())):
            if p.listed:
                moments = {k: _gather(each, i, x, replica.replicas) for k, x in shards.items()}
                entries[p.tensor] = {"step": torch.tensor(float(step), device="cpu"), **moments}
    for p, state in replica.local.state.items():
        entries[p.tensor] = {name: state[name].to("cpu", copy=True) for name in ("step", *MOMENTS)}
    return entries


def _gather(
    parameter_set: ParameterSet, i: int, shard: torch.Tensor, replicas: Communicator
) -> torch.Tensor:
    """Collective. Assembles the values for parameter `i` from the replicas' shards of a state
    array, such as a moment.
    """
    p, like = parameter_set.parameters[i], parameter_set.table.packed[i]
    whole = shard.new_zeros(like.numel())
    for state, own in parameter_set.pieces(i) if shard.numel() else ():
        whole[own] = shard[state]
    sum_over(replicas.group, whole)
    if not is_distributed(p.tensor):
        return _shaped(whole.cpu(), like)
    values = torch.empty_like(p.tensor, dtype=torch.float32)
    local(values).copy_(_shaped(whole, like))
    return values


def _scatter(
    parameter_set: ParameterSet, i: int, shard: torch.Tensor, values: torch.Tensor
) -> None:
    """Copies this rank's share of parameter `i`'s `values` into `shard`; the inverse of _gather().
    An empty shard, such as AdamS's second moment, is left alone.
    """
    p, like = parameter_set.parameters[i], parameter_set.table.packed[i]
    values = local(placed_like(values, p.tensor))
    if (pieces := parameter_set.pieces(i)) and shard.numel():
        whole = shard.new_empty(like.numel())
        _shaped(whole, like).copy_(values)
        for state, own in pieces:
            shard[state] = whole[own]


def master_weights(replica: Replica) -> dict[torch.Tensor, torch.Tensor]:
    """Collective. The master weights of the plain 16-bit parameters, in float32 on the CPU."""
    expect_delivered(replica, "reading the master weights")
    for parameter_set in replica.parameter_sets:
        if parameter_set.table.dtype != torch.float32:
            parameter_set.table.expect_unchanged()
    return {
        p.tensor: _gather(parameter_set, i, parameter_set.engine.weight_residual, replica.replicas)
        + p.tensor.detach().cpu()
        for parameter_set in replica.parameter_sets
        for i, p in enumerate(parameter_set.parameters)
        if p.tensor.dtype != torch.float32
    }


def set_master_weights(replica: Replica, masters: Mapping[torch.Tensor, torch.Tensor]) -> None:
    """Sets the master weights of plain (non-DTensor) parameters. Load the model's weights first,
    because scape stores each master weight as its difference from the model's weight.
    """
    replica.settle("setting the master weights")
    expect_delivered(replica, "setting the master weights")
    for parameter_set in replica.parameter_sets:
        if any(p.tensor in masters for p in parameter_set.parameters):
            parameter_set.table.expect_unchanged()
    for parameter_set in replica.parameter_sets:
        for i, p in enumerate(parameter_set.parameters):
            if (master := masters.get(p.tensor)) is not None:
                rest = master.detach().to(p.tensor.device, torch.float32) - p.tensor.detach()
                _scatter(parameter_set, i, parameter_set.engine.weight_residual, rest)
                parameter_set.engine.has_moved = True


class AdamWState:
    """Validates an AdamW state, and changes nothing until restore().

    Attributes:
        step: the synced parameters' largest count of steps.
    """

    groups = None

    def __init__(
        self,
        state_dict: dict[str, Any],
        groups: Sequence[dict[str, Any]],
        replica: Replica,
    ) -> None:
        self._replica = replica
        saved = state_dict["state"]
        self._entries: Entries = {
            p: saved[key]
            for group, theirs in zip(groups, state_dict["param_groups"])
            for p, key in zip(group["params"], theirs["params"])
            if key in saved
        }
        # Ignore rank-local parameters, whose step counts may differ between ranks.
        own = {p.tensor for p in replica.local.parameters}
        steps = (int(entry["step"]) for p, entry in self._entries.items() if p not in own)
        self.step = max(steps, default=0)
        synced = (p for each in replica.parameter_sets for p in each.parameters)
        for p in [*synced, *replica.local.parameters]:
            for name in MOMENTS if p.tensor in self._entries else ():
                moment = self._entries[p.tensor][name]
                expect_present(moment, f"{name} of parameter '{p.name}'", ValueError)
                if moment.shape != p.tensor.shape or _mesh(moment) != _mesh(p.tensor):
                    raise ValueError(
                        f"{name} of parameter '{p.name}' has {describe(moment)} on "
                        f"{_mesh(moment)}, expected {describe(p.tensor)} on {_mesh(p.tensor)}; "
                        "list the parameters as the saved optimizer did, and reshard with "
                        "torch.distributed.checkpoint"
                    )

    def restore(self) -> None:
        self._replica.calls = 0
        self._replica.schedule.restore({})
        restore_delay(self._replica, {})
        for p in self._replica.local.parameters:
            self._replica.local.load(p, self._entries.get(p.tensor, {}))
        self._replica.audit.check_rank_local(self._replica.local.parameters)
        for parameter_set in self._replica.parameter_sets:
            engine = parameter_set.engine
            engine.restart()
            parameter_set.withheld, parameter_set.turns = set(), Turns(parameter_set.table.device)
            for i, p in enumerate(parameter_set.parameters):
                if (entry := self._entries.get(p.tensor)) is None:
                    continue
                engine.steps[i] = int(entry["step"])
                for name, shard in zip(MOMENTS, (engine.first_moment, engine.second_moment)):
                    _scatter(parameter_set, i, shard, entry[name])


def _mesh(tensor: torch.Tensor) -> str:
    return (
        f"the mesh {tensor.device_mesh.mesh.tolist()}" if is_distributed(tensor) else "one device"
    )
