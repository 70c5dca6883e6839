# SPDX-License-Identifier: Apache-2.0
"""Saves and loads an optimizer's state. _state/format.py has the format."""

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch

from .._comm.communicator import PeerError
from .._comm.consistency import agreeing, expect_agreement
from .._comm.lost_connections import while_all_live
from .._model.groups import settings_of
from .._model.options import Options
from .._model.parameters import named_entries
from .._model.recipe import fit_default
from .._regroup.transfer import equalize_copies
from .._state import migrations, rank_files, saved_settings
from .._state.adamw import AdamWState, is_adamw_state
from .._state.failed import FailedState
from .._state.format import (
    KEY,
    add_checksums,
    expect_describable,
    find_parts,
    gather_parts,
    has_failed,
    merged,
    own_parts,
    parameters_in,
    plain_options,
    record_keys,
)
from .._state.load import SavedState
from .._state.local import OverwriteWarning
from .._state.lone_saves import Meeting, guarded
from .._step.pauses import Pauses, saving
from .._step.replica import Replica
from .parameter_change import tensors_with_state, training_only
from .training import Training, on_own_device


class Checkpointer:
    """Implements SparseOptimizer's checkpoint methods, which are documented there.

    The argument `inherited` is torch.optim.Optimizer's method of the same name. It handles the
    parameter groups and the state-dict hooks.

    Attributes:
        when_valid: a load calls it on all ranks once the state is validated, before any change. If
            it raises, the optimizer stays as it was.
        is_for_checkpoints: Checkpoints sets it. That hashes the records itself, and knows that all
            ranks save, however late one is.
    """

    def __init__(self, training: Training, on_load: Callable[[int | None], None]) -> None:
        self._training, self._on_load = training, on_load
        self._overwrite_warning: OverwriteWarning | None = None
        self.when_valid: Callable[[], None] | None = None
        self.is_for_checkpoints = False

    @property
    def _replica(self) -> Replica:
        return self._training.replica

    def end_overwrite_warning(self) -> None:
        if self._overwrite_warning is not None:
            self._overwrite_warning.remove()
            self._overwrite_warning = None

    def consolidate_state_dict(self, to: int) -> None:
        with saving(), self._training.order.call(name := "consolidate_state_dict()"):
            replica = self._training.settle(name)
            self.expect_consolidation(to)
            # Free the previous consolidated state before gathering the new one.
            replica.saved.whole_state = None
            replica.saved.whole_state = self.gathered_parts(to)
            replica.saved.is_consolidated = True

    @contextmanager
    def whole_for_a_while(self, on_all: bool) -> Iterator[None]:
        """Collective, unless the script has consolidated the state. Within the block, state_dict()
        is the whole state on rank 0, or `on_all` ranks."""
        replica = self._replica
        size = replica.replicas.size
        if replica.saved.is_consolidated:
            yield
            return
        self.expect_consolidation(0)
        if size > 1:
            self._meeting("full").expect_all("have asked for full_state_dict=True")
        gathered = [self.gathered_parts(to) for to in range(size if on_all else 1)]
        replica.saved.whole_state = next(filter(None, gathered), None)
        try:
            yield
        finally:
            replica.saved.whole_state = None

    def _meeting(self, purpose: str) -> Meeting:
        occasion = purpose, self._training.lineage.job, self._replica.calls
        return Meeting(self._replica.replicas, occasion)

    @on_own_device
    def gathered_parts(self, to: int) -> dict[str, Any] | None:
        """Collective. Gathers all replicas' state for this model partition on replica `to`."""
        with saving():
            replicas = self._training.settle("saving a checkpoint").replicas
            return while_all_live(replicas, partial(gather_parts, self._own_parts(), replicas, to))

    def expect_consolidation(self, to: int) -> None:
        size = self._replica.replicas.size
        if self._replica.parts.meshes:
            raise RuntimeError(
                "scape: these ranks have different parts of the model, which one file cannot hold; "
                "use torch.distributed.checkpoint"
            )
        if not 0 <= to < size:
            raise ValueError(f"scape: to is {to}, expected a rank from 0 to {size - 1}")

    @on_own_device
    def expect_saveable(self) -> None:
        """Raises what state_dict() would on this rank, without copying the state."""
        expect_describable(self._training.settle("saving a checkpoint"))

    def state_dict(self, inherited: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        with saving():
            parts = self._parts_to_save()
        packed = inherited()
        indices = sorted(i for i in packed["state"] if isinstance(i, int))
        state: dict[int, Any] = {i: {KEY: torch.tensor(0, device="cpu")} for i in indices}
        state[indices[0]][KEY] = parts
        return {"state": state, "param_groups": packed["param_groups"]}

    def _parts_to_save(self) -> dict[str, Any]:
        if not self._replica.interrupted:
            try:
                self._replica.settle("state_dict()")
                self._training.follow_changes()
                if whole := self._replica.saved.whole_state:
                    return {**whole}
                is_safe = self._replica.replicas.size == 1 or self._replica.saved.is_consolidated
                if is_safe or self.is_for_checkpoints:
                    return self._own_parts()
                return guarded(self._own_parts(), self._meeting("save"))
            except PeerError as error:
                # A peer can fail while we wait for the masks, a delayed step or the mean residual.
                self._replica.interrupt(error)
                warnings.warn(f"{error}; state_dict() gives a failed step's state", stacklevel=5)
        self._replica.settle()
        return self._own_parts()

    def load_state_dict(self, state_dict: Any, inherited: Callable[[Any], None]) -> None:
        training = self._training
        replica = training.settle("load_state_dict()")
        group = replica.replicas.group
        if not isinstance(state_dict, list) and rank_files.is_index(state_dict):
            rank_files.load(training.optimizer, state_dict, group)
            return
        is_list = isinstance(state_dict, list)
        states = [*map(migrations.upgraded_state_dict, state_dict if is_list else [state_dict])]
        chosen = self._trained_in(states)
        differs = chosen != tensors_with_state(training)
        expect_agreement([group], {"whether the state trains other parameters": differs})
        options, changes, factor = self._options_for(states, chosen)
        with training_only(training, chosen, options) if differs or changes else nullcontext():
            valid = self._validate(states if is_list else states[0], inherited, factor)
            if self.when_valid is not None:
                self.end_overwrite_warning()
                self.when_valid()
            self._restore(*valid)
        if not (differs or changes):
            training.options = options  # Only its `choices` can differ.
        if changes:
            training.announce(f"the run continues with the settings of its checkpoint: {changes}")
        if factor != 1:
            training.announce(
                f"the recipe {options.recipe!r} takes {factor:g} times the saved rate"
            )

    def _options_for(
        self, states: list[Any], chosen: set[torch.Tensor]
    ) -> tuple[Options, str, float]:
        """Collective. Returns the options to continue with, a list of those that change, and the
        factor for the saved learning rates."""
        training, replica = self._training, self._replica
        options, facts = training.options, dict[str, bool]()
        with agreeing([replica.replicas.group, *replica.parts.groups], facts, Exception):
            options, factor = saved_settings.resumed(options, states, replica, training.run_length)
            options = fit_default(options, training.optimizer.param_groups, chosen)
            changes = saved_settings.differences(training.options, options)
            facts["whether the state has other settings"] = bool(changes)
        return options, changes, factor

    def _trained_in(self, states: list[Any]) -> set[torch.Tensor]:
        """Returns the parameters to train after loading the state. One that was frozen at the save
        is left out, and joins at the next step if it needs a gradient. One that was trained is
        included even if it is frozen now."""
        training = self._training
        present = tensors_with_state(training)
        trained, untrained = parameters_in(states, self._replica)
        if not trained:  # Like AdamW's, this state does not name its parameters.
            return present.union(training.tracker.new_tensors())
        entries = named_entries(training.optimizer.param_groups, training.rank_local.model)
        names = {p: name for name, p, _ in entries}
        # A frozen parameter may have the name of a trained one, as in two towers of one class.
        kept = {p for p in present if names[p] in trained or names[p] not in untrained}
        missing = trained - {names[p] for p in kept}
        return kept.union(p for p, name in names.items() if name in missing) or present

    def _validate(
        self, state_dict: Any, inherited: Callable[[Any], None], rate_factor: float
    ) -> tuple[SavedState | AdamWState, list[dict[str, Any]]]:
        """Collective. Reads and validates a state without changing the optimizer. Returns the
        state, and the options of its parameter groups."""
        optimizer, options = self._training.optimizer, self._training.options
        groups, state = optimizer.param_groups, optimizer.state
        everyone = [self._replica.replicas.group, *self._replica.parts.groups]
        facts: dict[str, Any] = {}
        with agreeing(everyone, facts, Exception):
            if isinstance(state_dict, list):
                state_dict = merged(state_dict, self._replica)
            saved = self._read(state_dict or {})
            packed = self._own_groups(state_dict["param_groups"], saved.groups)
            try:
                inherited({"state": {}, "param_groups": packed})
                loaded = [{**old, **new} for old, new in zip(groups, optimizer.param_groups)]
            finally:
                optimizer.param_groups, optimizer.state = groups, state
            for group in loaded:
                settings_of(group, options.density)
                saved_settings.scale_rate(group, rate_factor, options.recipe)
            facts["the state"] = "AdamW's" if isinstance(saved, AdamWState) else "scape's"
            facts["whether the state is of a failed step"] = isinstance(saved, FailedState)
            facts["the step of the state"] = saved.step
        if isinstance(saved, SavedState):
            with agreeing(everyone, {}, Exception):
                saved.read()
        return saved, loaded

    def _restore(self, saved: SavedState | AdamWState, loaded: list[dict[str, Any]]) -> None:
        training = self._training
        self._replica.note_state_changed()
        self._replica.repeats, self._replica.pauses = 0, Pauses()
        self.end_overwrite_warning()
        self._overwrite_warning = saved.restore()
        self._replica.edits.forget()
        for adopt in equalize_copies(self._replica) if isinstance(saved, FailedState) else ():
            adopt()
        for group, options in zip(training.optimizer.param_groups, loaded):
            group.update(options)
        # Rank-local parameters can have moments even if `step` is 0, and a rebuild would lose them.
        training.has_state |= saved.step > 0 or bool(training.inventory.local)
        training.resets = 0
        self._replica.audit.restart()
        self._on_load(saved.training if isinstance(saved, SavedState) else None)

    def _read(self, state_dict: dict[str, Any]) -> SavedState | AdamWState:
        if isinstance(state_dict.get("state"), dict) and "param_groups" in state_dict:
            if (parts := find_parts(state_dict["state"])) is not None:
                kind = FailedState if has_failed(parts) else SavedState
                return kind(parts, self._training.inventory, self._replica)
            if is_adamw_state(state_dict):
                return AdamWState(state_dict, self._training.optimizer.param_groups, self._replica)
            entries = state_dict["state"].values()
            if any(isinstance(entry, dict) and KEY in entry for entry in entries):
                name = self._training.parameters[0].name
                raise ValueError(
                    f"the state lacks the entry of '{name}', which holds all of the state; "
                    "set_state_dict leaves out frozen parameters, so freeze that one after loading"
                )
        raise ValueError("this is not a state of scape's optimizers or of torch.optim.AdamW")

    def _own_groups(
        self, given: list[dict[str, Any]], own: list[dict[str, Any]] | None
    ) -> list[dict[str, Any]]:
        """Returns the parameter groups to load. torch.distributed.checkpoint keeps one value per
        key, so `given` may mix the options of several pipeline stages. In that case `own`, the
        options that this rank saved with its own state, take precedence."""
        if own is None or not self._replica.parts.has_other_stages():
            return given
        groups, present = [], self._training.optimizer.param_groups
        for g, (current, theirs, ours) in enumerate(zip(present, given, own)):
            ours = {k: tuple(v) if k == "betas" else v for k, v in ours.items()}
            groups.append({**theirs, **ours, "params": range(len(current["params"]))})
            replaced = plain_options(theirs) != plain_options(groups[-1])
            if replaced and self._replica.parts.stage is None:
                self._replica.audit.warn(
                    f"the state's options of group {g} are not those that this rank saved, and are "
                    "taken for another pipeline stage's; to change options, set them after loading"
                )
        return groups if len(given) == len(own) == len(present) else given

    def _own_parts(self) -> dict[str, Any]:
        training = self._training
        means = self._replica.saved.residual_means if training.options.save_mean_residual else None
        groups = training.optimizer.param_groups
        present = tensors_with_state(training)
        entries = named_entries(groups, training.rank_local.model)
        untrained = [name for name, p, _ in entries if p not in present]
        settings = saved_settings.record_of(training.options)
        # The id is random, and so is stored only where newcomers' states are compared by it.
        origin = {"training": training.lineage.training} if self._replica.regrouped else {}
        parts = own_parts(self._replica, groups, means, untrained, {"settings": settings, **origin})
        if not self.is_for_checkpoints:
            add_checksums(parts, record_keys(parts))
        return parts
