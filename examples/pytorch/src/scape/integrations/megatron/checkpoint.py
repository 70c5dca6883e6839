# SPDX-License-Identifier: Apache-2.0
"""Saves and loads scape's state through Megatron's dist_checkpointing.

Each part of a rank's state (see scape/_state/format.py) is a tensor of bytes under the key
"optimizer.scape.<section>.<part>". Section 0 is the dense parameters, and 1 the experts. The
options of the groups are where Megatron's Adam has them.

What to load depends on the checkpoint: its number of replicas, and whether it is Adam's. So the
request is a ShardedTensorFactory, which `load` builds after it has named the directory.
"""

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial, wraps
from itertools import count
from typing import Any

import torch
from megatron.core.dist_checkpointing import LocalNonpersistentObject, ShardedTensor, serialization
from megatron.core.dist_checkpointing.dict_utils import extract_matching_values
from megatron.core.dist_checkpointing.mapping import (
    ShardedTensorFactory,
    apply_factories,
    apply_factory_merges,
)
from megatron.core.dist_checkpointing.strategies.torch import _get_filesystem_reader
from megatron.core.optimizer.optimizer import MegatronOptimizer

from ... import _frameworks
from ..._frameworks import KEY, adamw, find_parts, rank_of, ranks_to_load, replica_of, replicas_in
from ...optimizer import SparseOptimizer
from .adam_entries import AdamEntries, saved_groups, steps_of

_directory = ""  # the checkpoint directory that dist_checkpointing opened last


@dataclass
class Section:
    """The parameter groups and optimizer of either the dense parameters or the experts. Every rank
    has all groups, even empty ones. `optimizer` is None if all are empty on this rank.
    """

    groups: list[dict[str, Any]]
    optimizer: SparseOptimizer | None = None

    def parameters(self) -> list[torch.Tensor]:
        return [p for group in self.groups for p in group["params"]]


@cache
def _watch_loads() -> None:
    """Patches the first function that dist_checkpointing.load calls, to record the directory."""
    verify = serialization.verify_checkpoint

    @wraps(verify)
    def noting(checkpoint_dir: object) -> Any:
        global _directory
        _directory = str(checkpoint_dir)
        return verify(checkpoint_dir)

    serialization.verify_checkpoint = noting


def _prefix(number: int) -> str:
    return f"optimizer.{KEY}.{number}."


class _Request:
    """Builds one section's load request once the checkpoint is known. The request is {"parts":
    scape's state} or, to load Adam's state, {"adam": AdamEntries.to_load()}.
    """

    def __init__(self, section: Section, number: int, model_state: dict[str, Any]) -> None:
        self._section, self._number = section, number
        self._adam = [
            AdamEntries(section.groups, model_state, p) for p in (f"chained_{number}.", "")
        ]
        self._factories: dict[Any, Any] = {}

    def factory(self) -> ShardedTensorFactory:
        merge = partial(apply_factory_merges, x2=self._factories)
        return ShardedTensorFactory(_prefix(self._number), torch.empty(0), self._build, merge)

    def _build(self, prefix: str, *_: object) -> dict[str, Any]:
        assert self._section.optimizer is not None
        saved = serialization.load_tensors_metadata(_directory)
        sizes = {k[len(prefix) :]: v.global_shape for k, v in saved.items() if k.startswith(prefix)}
        own = _frameworks.replica_key(self._section.optimizer)
        if ranks := set(ranks_to_load(sizes, own)):
            wanted = {key: size for key, size in sizes.items() if rank_of(key) in ranks}
            if replicas_in(wanted)[0].of == own.of:
                return {"parts": _sharded(_empty(wanted), prefix, copy=0)}
            return _of_other_replicas(wanted, prefix, own.number)
        adam = next((entries for entries in self._adam if entries.are_in([*saved])), None)
        if adam is None:
            raise ValueError(f"scape: {_directory} {_NOT_SPLIT_ALIKE if sizes else _NO_STATE}")
        if sizes:
            warnings.warn(
                "scape: the model was split differently when it was saved, so the optimizer loads "
                "Adam's moments, and the sparsity warm-up begins anew",
                stacklevel=2,
            )
        request = {"adam": adam.to_load([*saved])}
        nested, _ = extract_matching_values(request, lambda x: isinstance(x, ShardedTensorFactory))
        self._factories.update(nested)  # gated linear units, for example, have nested factories
        apply_factories(request)
        return request


_NOT_SPLIT_ALIKE = (
    "is of another model, or of other degrees of tensor, pipeline or expert parallelism. Only the "
    "number of replicas may change, unless it was saved with save_adamw_state=True"
)
_NO_STATE = (
    "has no state of scape's and none of Adam's by parameter. The distributed optimizer writes "
    "that with distrib_optim_sharding_type='fully_reshardable' "
    "(--dist-ckpt-optim-fully-reshardable)"
)


def _empty(sizes: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    return {key: torch.empty(size, dtype=torch.uint8, device="cpu") for key, size in sizes.items()}


def _of_other_replicas(sizes: Mapping[str, Any], prefix: str, replica: int) -> dict[str, Any]:
    """Builds the load request for a checkpoint with a different number of replicas.

    The parts stay in their files, from which the optimizer reads the ranges that it needs. Replica
    0 requests zero bytes of each part, so that a strict load does not report it as unused.
    """
    reader = _get_filesystem_reader(_directory)
    stored = _frameworks.stored_entries(
        reader, reader.read_metadata(), [prefix + key for key in sizes]
    )
    if len(stored) < len(sizes):
        return {"parts": _sharded(_empty(sizes), prefix, replica)}
    parts = {key: LocalNonpersistentObject(stored[prefix + key]) for key in sizes}
    if replica > 0:
        return {"parts": parts}
    nothing = torch.empty(0, dtype=torch.uint8, device="cpu")
    requested = {
        key: ShardedTensor(prefix + key, nothing, torch.uint8, (0,), size, size, None)
        for key, size in sizes.items()
    }
    return {"parts": parts, "requested": requested}


def _parts_of(optimizer: SparseOptimizer) -> dict[str, torch.Tensor]:
    """Returns this rank's state entries, padded to constant lengths, since Megatron may reuse the
    plan of an earlier save. The compressed notes vary in length, and zlib ignores their padding.
    With a delay, the records vary in length too. The deferred updates of frozen matrices come and
    go, so they are left out.
    """
    parts = {**(find_parts(optimizer.state_dict()["state"]) or {})}
    del parts["ranks"]
    parts = {key: entry for key, entry in parts.items() if not key.endswith("-deferred")}
    if _frameworks.has_delay(optimizer):
        _frameworks.pad_records(parts)
    key = next(key for key in parts if key.endswith("-notes"))
    room = sum(len(p.name) + 256 for p in _frameworks.training_of(optimizer).parameters)
    room += 2048 * len(optimizer.param_groups)
    parts[key] = torch.cat([parts[key], parts[key].new_zeros(max(room - len(parts[key]), 0))])
    return parts


def _sharded(parts: Mapping[str, torch.Tensor], prefix: str, copy: int) -> dict[str, Any]:
    """Wraps each part in a ShardedTensor. `copy` is this rank's index among those that read it."""
    return {
        key: ShardedTensor.from_rank_offsets(prefix + key, values, replica_id=copy)
        for key, values in parts.items()
    }


class Checkpoints:
    """Saves and loads the sections' states. With several sections, the state is a dict keyed by
    section number, as in Megatron's ChainedOptimizer.
    """

    def __init__(self, sections: Sequence[Section], bf16: bool, with_adam: bool) -> None:
        self._sections, self._bf16, self._with_adam = sections, bf16, with_adam
        _watch_loads()

    def to_save(self, model_state: dict[str, Any], metadata: Mapping[str, Any]) -> dict[Any, Any]:
        """Collective. Returns the sharded state dict for dist_checkpointing to save."""
        prefixed = len(self._sections) > 1 and not metadata.get("chained_optim_avoid_prefix")
        states = []
        for number, section in enumerate(self._sections):
            state: dict[str, Any] = {"param_groups": saved_groups(section.groups)}
            if self._with_adam:
                adam = AdamEntries(section.groups, model_state, f"chained_{number}." * prefixed)
                state = adam.to_save(section.optimizer, self._steps(), self._bf16)
            if section.optimizer is not None:
                state[KEY] = _sharded(_parts_of(section.optimizer), _prefix(number), copy=0)
            states.append(state)
        return self._chained(states)

    def to_load(self, model_state: dict[str, Any]) -> dict[Any, Any]:
        return self._chained(
            [
                {KEY: _Request(section, number, model_state).factory()} if section.optimizer else {}
                for number, section in enumerate(self._sections)
            ]
        )

    def restore(self, loaded: dict[Any, Any]) -> None:
        """Collective. Restores all sections from the result of dist_checkpointing.load."""
        states = [loaded] if len(self._sections) == 1 else [loaded.get(n, {}) for n in range(2)]
        pairs = [(s, state, self._options(s, state)) for s, state in zip(self._sections, states)]
        # Use the dense section's step count, since rank 0 may have had no experts when it saved.
        steps = steps_of(states[0].get("optimizer", states[0]))
        for section, state, options in pairs:
            if section.optimizer is None:
                for group, saved in zip(section.groups, options):
                    group.update(saved, params=group["params"])
            else:
                _restore(section, state[KEY], options, steps)

    def _steps(self) -> int:
        """Returns the dense optimizer's step count, which Megatron uses for all parameters."""
        optimizer = self._sections[0].optimizer
        assert optimizer is not None
        (replica := replica_of(optimizer)).join()
        return int(replica.parameter_sets[0].engine.steps.max())

    @staticmethod
    def _chained(states: list[dict[str, Any]]) -> dict[Any, Any]:
        return states[0] if len(states) == 1 else dict(enumerate(states))

    @staticmethod
    def _options(section: Section, state: dict[str, Any]) -> list[dict[str, Any]]:
        """Returns the saved options of each of the section's groups, in the section's order. As in
        a state_dict, "params" lists the indices of the group's parameters.
        """
        saved = state.get("optimizer", state).get("param_groups")
        request = state.get(KEY, {})
        if saved is None or (section.optimizer and request.keys().isdisjoint(("parts", "adam"))):
            raise ValueError(
                "scape: this is not a state of this optimizer; pass what dist_checkpointing.load "
                "returns for sharded_state_dict(..., is_loading=True). Expert parallelism cannot "
                "be turned on or off at a restart"
            )
        listed = [{**group, "params": []} for group in saved]
        found = MegatronOptimizer._filter_and_reorder_param_groups(section.groups, listed)
        options, numbers = [], count()
        for group, theirs in zip(section.groups, found):
            known = {key: theirs[key] for key in group if key in theirs}
            options.append({**known, "params": [next(numbers) for _ in group["params"]]})
        return options


def _restore(
    section: Section, loaded: dict[str, Any], groups: list[dict[str, Any]], steps: int
) -> None:
    """Restores a section from the data that was `loaded` for its _Request. The step count `steps`
    is used only if that data is an Adam state.
    """
    optimizer = section.optimizer
    assert optimizer is not None
    if (parts := loaded.get("parts")) is not None:
        parts = {**parts, "ranks": replicas_in(parts)[0].of}
        optimizer.load_state_dict({"state": {0: {KEY: parts}}, "param_groups": groups})
        return
    entries = loaded["adam"]
    adam = {i: {**entry, "step": steps} for i, entry in entries.items()}
    optimizer.load_state_dict({"state": adam, "param_groups": groups})
    numbered = enumerate(section.parameters())
    masters = {p: entries[i]["master"] for i, p in numbered if "master" in entries[i]}
    adamw.set_master_weights(replica_of(optimizer), masters)
