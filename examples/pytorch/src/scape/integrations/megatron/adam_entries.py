# SPDX-License-Identifier: Apache-2.0
"""The entries that Megatron's own Adam has in a distributed checkpoint."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from megatron.core import optimizer as megatron
from megatron.core.dist_checkpointing import LocalNonpersistentObject
from megatron.core.dist_checkpointing.optimizer import (
    KEEP_VARS_HINT,
    get_param_id_to_sharded_param_map,
    make_sharded_optimizer_tensor,
)

from ..._frameworks import MOMENTS, adamw, replica_of
from ...optimizer import SparseOptimizer

Groups = Sequence[dict[str, Any]]

# The distributed optimizer names its master weights "param".
_MASTER_WEIGHTS = ("fp32_param", "param")


class AdamEntries:
    """The checkpoint entries of one of Megatron's chained optimizers, which begin with `prefix`."""

    def __init__(self, groups: Groups, model_state: dict[str, Any], prefix: str) -> None:
        self._groups, self._prefix = groups, prefix
        self._parameters = [p for group in groups for p in group["params"]]
        self._sharded = get_param_id_to_sharded_param_map(model_state, self._parameters)

    def are_in(self, keys: Sequence[str]) -> bool:
        return self._has(keys, MOMENTS[0])

    def to_load(self, keys: Sequence[str]) -> dict[int, dict[str, Any]]:
        """Returns the sharded tensors to load into, by parameter index: the two moments, and the
        master weight ("master") if the checkpoint's `keys` include it.
        """
        master = next((name for name in _MASTER_WEIGHTS if self._has(keys, name)), None)
        entries = {}
        for i, p in enumerate(self._parameters):
            names = {name: name for name in MOMENTS}
            if master is not None and p.dtype != torch.float32:
                names["master"] = master
            entries[i] = {
                role: self._entry(i, name, torch.empty(p.shape, dtype=torch.float32, device="cpu"))
                for role, name in names.items()
            }
        return entries

    def to_save(self, optimizer: SparseOptimizer | None, steps: int, bf16: bool) -> dict[str, Any]:
        """Collective. Exports the state in the format of sharded_state_dict() of Megatron's
        Adam.
        """
        entries = {} if optimizer is None else adamw.export_state(replica_of(optimizer))
        state: dict[Any, Any] = {
            i: {name: self._entry(i, name, entries[p][name]) for name in MOMENTS}
            for i, p in enumerate(self._parameters)
        }
        groups = saved_groups(self._groups)
        if megatron.USING_PYTORCH_OPTIMIZER:
            state["common_step"] = float(steps)
        else:  # the FusedAdam of Transformer Engine or Apex
            groups = [{**group, "step": steps, "bias_correction": True} for group in groups]
        if not bf16:
            return {"state": state, "param_groups": groups}
        masters = {} if optimizer is None else adamw.master_weights(replica_of(optimizer))
        numbers = {p: i for i, p in enumerate(self._parameters)}
        return {
            "optimizer": {"state": state, "param_groups": groups},
            "fp32_from_fp16_params": [
                [self._entry(numbers[p], "fp32_param", masters[p]) for p in own if p in masters]
                for own in (group["params"] for group in self._groups)
            ],
        }

    def _has(self, keys: Sequence[str], name: str) -> bool:
        return any(key.startswith(f"{self._prefix}optimizer.state.{name}.") for key in keys)

    def _entry(self, i: int, name: str, values: torch.Tensor) -> Any:
        if i not in self._sharded:
            raise ValueError(f"scape: the model's sharded state lacks a parameter.{KEEP_VARS_HINT}")
        prefix = f"{self._prefix}optimizer.state.{name}"
        return make_sharded_optimizer_tensor(self._sharded[i], values, prefix)


def saved_groups(groups: Groups) -> list[dict[str, Any]]:
    """Returns the parameter groups as Megatron saves them: with their options, which are equal on
    all ranks, but without their lists of parameters.
    """
    return [{**group, "params": LocalNonpersistentObject([])} for group in groups]


def steps_of(state: Mapping[str, Any]) -> int:
    """Returns the step count from a loaded Adam state, which must contain "param_groups"."""
    counts = [state.get("state", {}).get("common_step")]
    counts += [group.get("step") for group in state["param_groups"]]
    return next((int(count) for count in counts if count is not None), 0)
