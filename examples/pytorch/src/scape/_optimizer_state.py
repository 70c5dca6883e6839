# SPDX-License-Identifier: Apache-2.0
"""The optimizer's methods that save and load its state. _state/format.py has the format."""

from __future__ import annotations

import warnings
from typing import Any

import torch

from ._comm.communicator import PeerError, expect_agreement
from ._model.groups import settings_of
from ._optimizer_base import OptimizerBase, on_own_device
from ._regroup.transfer import equalize_copies
from ._state import rank_files
from ._state.adamw import AdamWState, is_adamw_state
from ._state.failed import FailedState
from ._state.format import (
    KEY,
    Part,
    expect_describable,
    find_parts,
    gather_parts,
    has_failed,
    has_placeholders,
    merged,
    own_parts,
    plain_options,
)
from ._state.load import SavedState


class OptimizerWithState(OptimizerBase):
    _means: list[Any]  # see _own_parts()

    @on_own_device
    def consolidate_state_dict(self, to: int = 0) -> None:
        """Brings the state of all ranks to rank `to` of the group, whose `state_dict` is then the
        whole one, until the next step. Every rank calls it."""
        self._replica.expect_working()
        self._replica.settle("consolidate_state_dict()")
        self._expect_consolidation(to)
        self._follow_changes()
        self.release_consolidated_state()
        self._consolidated = gather_parts(self._own_parts(), self._replica.replicas, to) or {}

    @on_own_device
    def _gathered_parts(self, to: int) -> dict[str, Any] | None:
        """Collective. On replica `to`, all replicas' parts of this rank's part of the model."""
        self._replica.expect_working()
        self._replica.settle("saving a checkpoint")
        self._follow_changes()
        return gather_parts(self._own_parts(), self._replica.replicas, to)

    def _expect_consolidation(self, to: int) -> None:
        size = self._replica.replicas.size
        if self._replica.parts.meshes:
            raise RuntimeError(
                "scape: these ranks have different parts of the model, which one file cannot hold; "
                "use torch.distributed.checkpoint"
            )
        if not 0 <= to < size:
            raise ValueError(f"scape: to is {to}, expected a rank from 0 to {size - 1}")

    @on_own_device
    def _expect_saveable(self) -> None:
        """Raises what state_dict() would on this rank, without copying the state."""
        self._replica.expect_working()  # the frameworks' saves are collective
        self._replica.settle("saving a checkpoint")
        self._follow_changes()
        expect_describable(self._replica)

    def release_consolidated_state(self) -> None:
        """Frees what `consolidate_state_dict` gathered, without waiting for the next step."""
        if self._consolidated:
            self._consolidated = {}

    @on_own_device
    def state_dict(self) -> dict[str, Any]:
        """This rank's part of the state, which is what torch.distributed.checkpoint wants from each
        rank; on one that `consolidate_state_dict` chose, the whole state.

        With `save_mean_residual` every rank calls it, unless all have called it or
        `consolidate_state_dict` since the last step.

        After a PeerError it gives what this rank has left, without communication. See
        `load_state_dict`."""
        parts = self._parts_to_save()
        packed = super().state_dict()
        indices = sorted(i for i in packed["state"] if isinstance(i, int))
        state: dict[int, Any] = {i: {KEY: torch.tensor(0, device="cpu")} for i in indices}
        state[indices[0]][KEY] = parts
        return {"state": state, "param_groups": packed["param_groups"]}

    def _parts_to_save(self) -> dict[str, Any]:
        if not self._replica.interrupted:
            try:
                self._replica.settle("state_dict()")
                self._follow_changes()
                own = dict if self._replica.replicas.size == 1 else Part
                return {**self._consolidated} if self._consolidated else own(self._own_parts())
            except PeerError as error:  # of the masks or the step in flight, or of the mean
                self._replica.interrupt(error)
                warnings.warn(f"{error}; state_dict() gives a failed step's state", stacklevel=4)
        self._replica.settle()
        return own_parts(self._replica, self.param_groups, self._placeholders)

    @on_own_device
    def load_state_dict(self, state_dict: dict[str, Any] | list[dict[str, Any]]) -> None:
        """Restores what `state_dict` gave: this rank's part, or the whole state, which may be of
        another number of ranks. Tensors are matched by name, so the options for buckets and nodes
        and the parameters' memory formats may differ. Also takes the state of a
        torch.optim.AdamW, after which the sparsity warm-up begins anew.

        Every rank calls it, after loading the model's weights, since it restores this rank's own
        values of rank-local tensors. Where one rank cannot load its part, all raise ValueError and
        go on as they were. The next step or `deliver` applies a delayed step that was in flight.

        A list of several ranks' parts stands for the whole state. It may lack some only if one was
        saved after a PeerError: the moments of the missing ranks then restart, with a warning, a
        step in flight is dropped, and all ranks get rank 0's weights."""
        self._replica.expect_working()
        self._replica.settle("load_state_dict()")
        if not isinstance(state_dict, list) and rank_files.is_index(state_dict):
            rank_files.load(self, state_dict, self._replica.replicas.group)
            return
        self._follow_changes()
        before, sync = dict(vars(self)), self._replica
        if self._inventory.has_unsynced_entries():
            first = state_dict[0] if isinstance(state_dict, list) and state_dict else state_dict
            placeholders = has_placeholders(first, len(self._inventory.entries))
            expect_agreement([sync.replicas.group], {"the state's layout": int(placeholders)})
            if placeholders != self._placeholders:
                self._start(sync.replicas, sync.parts, sync.local, placeholders)
        try:
            self._load(state_dict)
        except ValueError:
            vars(self).update(before)
            raise

    def _load(self, state_dict: Any) -> None:
        groups, state = self.param_groups, self.state
        self._consolidated, facts, error = None, {}, None
        try:
            if isinstance(state_dict, list):
                state_dict = merged(state_dict, self._replica)
            saved = self._read(state_dict or {})
            packed = self._own_groups(state_dict["param_groups"], saved.groups)
            super().load_state_dict({"state": {}, "param_groups": packed})
            loaded = [{**old, **new} for old, new in zip(groups, self.param_groups)]
            for group in loaded:
                settings_of(group, self._options["density"])
            facts["the state"] = "AdamW's" if isinstance(saved, AdamWState) else "scape's"
            facts["whether the state is of a failed step"] = isinstance(saved, FailedState)
            facts["the step of the state"] = saved.step
        except Exception as e:  # the others are to hear of it, whatever it is
            error = e
        self.param_groups, self.state = groups, state
        everyone = [self._replica.replicas.group, *self._replica.parts.groups]
        expect_agreement(everyone, facts, error)
        if isinstance(saved, SavedState):
            try:
                saved.read()
            except Exception as e:
                error = e
            expect_agreement(everyone, {}, error)
        self._replace_overwrite_warning(saved.restore())
        for adopt in equalize_copies(self._replica) if isinstance(saved, FailedState) else ():
            adopt()
        for group, options in zip(groups, loaded):
            group.update(options)
        # `step` does not count for rank-local parameters, whose moments a rebuild would lose.
        self._has_state = self._has_state or saved.step > 0 or bool(self._inventory.local)
        self._removed_entries = 0
        self._audit.restart()

    def _read(self, state_dict: dict[str, Any]) -> SavedState | AdamWState:
        if isinstance(state_dict.get("state"), dict) and "param_groups" in state_dict:
            if (parts := find_parts(state_dict["state"])) is not None:
                return (FailedState if has_failed(parts) else SavedState)(parts, self._replica)
            if is_adamw_state(state_dict):
                return AdamWState(state_dict, self.param_groups, self._replica)
            entries = state_dict["state"].values()
            if any(isinstance(entry, dict) and KEY in entry for entry in entries):
                raise ValueError(
                    f"the state lacks the entry of '{self._parameters[0].name}', which holds it; "
                    "set_state_dict leaves out frozen parameters, so freeze that one after loading"
                )
        raise ValueError("this is not a state of scape's optimizers or of torch.optim.AdamW")

    def _own_groups(
        self, given: list[dict[str, Any]], own: list[dict[str, Any]] | None
    ) -> list[dict[str, Any]]:
        """torch.distributed.checkpoint keeps one value per key, so `given` may mix the groups of
        several pipeline stages. Those that this rank saved with its part are `own`."""
        if own is None or not self._replica.parts.has_other_stages():
            return given
        groups = []
        for g, (current, theirs, ours) in enumerate(zip(self.param_groups, given, own)):
            ours = {k: tuple(v) if k == "betas" else v for k, v in ours.items()}
            groups.append({**theirs, **ours, "params": range(len(current["params"]))})
            replaced = plain_options(theirs) != plain_options(groups[-1])
            if replaced and self._replica.parts.stage is None:
                self._audit.warn(
                    f"the state's options of group {g} are not those that this rank saved, and are "
                    "taken for another pipeline stage's; to change options, set them after loading"
                )
        return groups if len(given) == len(own) == len(self.param_groups) else given

    def _own_parts(self) -> dict[str, Any]:
        """Each change of the state sets `_consolidated` to None. Until then the residuals' means are
        kept, so that it does not matter which ranks ask for their parts again."""
        if self._consolidated is None:
            self._consolidated, self._means = {}, []
        means = self._means if self._saves_mean else None
        return own_parts(self._replica, self.param_groups, self._placeholders, means)
