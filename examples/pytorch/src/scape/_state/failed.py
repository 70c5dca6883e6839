# SPDX-License-Identifier: Apache-2.0
"""Loads the states that the surviving ranks saved independently after a failed step."""

import warnings

from .._comm.collectives import objects_of
from .._core import MOST_STEPS_APART
from .._engine.turns import Turns
from .._model.inventory import ModelInventory
from .._model.parameters import Parameter
from .._step.replica import Replica
from .format import Parts, record_keys
from .load import SavedState
from .local import OverwriteWarning
from .record import Record
from .replica_keys import replicas_in, this_replica


class FailedState(SavedState):
    """A saved state in which at least one rank's part was saved after a failed step. To load it,
    every rank needs all surviving parts.
    """

    def __init__(self, parts: Parts, inventory: ModelInventory, replica: Replica) -> None:
        # Compare the records of all model partitions, since all must resume at the same step.
        headers = {key: Record(parts[key], key=key).header for key in record_keys(parts)}
        self._calls = {key: header["steps"] + header["skipped"] for key, header in headers.items()}
        furthest, steps = max((self._calls[key], headers[key]["steps"]) for key in headers)
        for key, calls in self._calls.items():
            if calls < furthest - MOST_STEPS_APART:
                raise ValueError(
                    f"the entry '{key}' is of step {calls} and others are of step {furthest}, so "
                    "they were not saved after the same failure"
                )
        self._reached = steps, furthest - steps
        super().__init__(parts, inventory, replica)
        self._notes = {k: v for k, v in self._notes.items() if k not in ("in_flight", "outcomes")}
        self.groups = None

    def read(self) -> None:
        """Collective. Checks that all ranks were given the same parts, and then reads them."""
        given = sorted((rank, self._calls[key]) for rank, key in self._keys.items())
        if any(other != given for other in objects_of(self._replica.replicas.group, given)):
            raise ValueError(
                "the ranks were given different parts of a failed step's state; give each one the "
                "list of all survivors' states"
            )
        super().read()

    def restore(self) -> OverwriteWarning | None:
        """Collective. Restores the state and broadcasts rank 0's weights, since the survivors'
        weights may differ by a step.
        """
        for parameter_set in self._sets:
            parameter_set.broadcast_weights(self._replica.replicas)
        warning = super().restore()
        lost = [rank for rank in range(self._ranks) if rank not in self._keys]
        what = "no rank's part is lost"
        if lost:
            what = f"the parts of ranks {lost} of {self._ranks} are lost, and their moments restart"
        warnings.warn(f"scape: the state is of a job that has failed; {what}", stacklevel=2)
        return warning

    def _restore_turns(self) -> None:
        """Discards the deferred updates, since the survivors' may be a step apart."""
        for parameter_set in self._sets:
            parameter_set.turns = Turns(parameter_set.table.device)

    def _check_restarted(self, parameters: list[Parameter]) -> None:
        """Skips the collective check of rank-local parameters without saved state. Only the ranks
        that replace lost ones have such parameters, so the others would not take part.
        """

    def _find_keys(self) -> dict[int, str]:
        part, keys = this_replica(self._replica).part, dict[int, str]()
        for saved in replicas_in(self._parts):
            if saved.part == part and keys.setdefault(saved.number, saved.rank) != saved.rank:
                raise ValueError(
                    f"the state has two parts of replica {saved.number}; pipeline stages that look "
                    "alike need pipeline_group"
                )
        if not keys:
            raise ValueError(
                "the state is of a failed step, and no part of it has this rank's parameters with "
                "their names, shapes and sharding; split the model as it was saved"
            )
        return keys

    def _reference_rank(self) -> int:
        return max(self._keys, key=lambda rank: self._calls[self._keys[rank]])
