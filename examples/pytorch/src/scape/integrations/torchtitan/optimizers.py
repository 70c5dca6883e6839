# SPDX-License-Identifier: Apache-2.0
"""scape's optimizer in the form that torchtitan steps, hooks into and saves.

In a checkpoint, "optimizer" has torchtitan's entries "param_groups.<parameter>.<option>", the
ranks' parts of _state/format.py under "scape", and with `save_adamw_state` also torchtitan's
"state.<parameter>.<step or moment>".
"""

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast

import torch
from torchtitan.components.optim import OptimizersContainer

from ... import _frameworks
from ..._frameworks import KEY, MOMENTS, Template, find_parts, ranks_to_load
from ..._torch import internals
from ...optimizer import SparseAdamW, SparseOptimizer

_NOT_SAVED = ("params", "param_names", "capturable")  # group keys that torchtitan does not save


class Optimizers(OptimizersContainer):  # type: ignore[misc]
    """A container that steps `sparse`, a single optimizer for all of this rank's parameters. The
    configured AdamWs never step. They remain for the schedulers, and share their parameter groups
    with `sparse`.
    """

    def __init__(
        self, dense: OptimizersContainer, sparse: SparseOptimizer, save_adamw_state: bool
    ) -> None:
        self.optimizers, self.model_parts = dense.optimizers, dense.model_parts
        self.sparse, self._save_adamw_state, self._loading = sparse, save_adamw_state, False
        self._gathered: dict[str, Any] | None = None
        self._named = {
            name: p
            for group in sparse.param_groups
            for name, p in zip(group["param_names"], group["params"])
        }
        self._post_init(list(self._named.values()))
        for adamw in self.optimizers:
            internals.mark_stepped(adamw)

    def step(self, closure: Callable[[], float] | None = None) -> float | None:
        return self.sparse.step(closure)

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.sparse.zero_grad(set_to_none)

    def expect_finite(self) -> None:
        """Waits for the pending delayed step, and raises RuntimeError if its gradient is not
        finite. If such a step were saved, every restart from that checkpoint would fail.
        """
        if _frameworks.skips_in_flight(self.sparse):
            raise RuntimeError("scape: the gradient of the last step is not finite")

    @contextmanager
    def loading(self) -> Iterator[None]:
        """In this context, state_dict() returns a load target that adapts to the checkpoint."""
        self._loading = True
        try:
            yield
        finally:
            self._loading = False

    @contextmanager
    def saving(self, parts: dict[str, Any] | None = None) -> Iterator[None]:
        """In this context, state_dict() holds the gathered `parts` instead of this rank's state."""
        self._gathered = parts
        try:
            yield
        finally:
            self._gathered = None

    def state_dict(self) -> dict[str, Any]:
        if self._loading:
            return Template(self._entries_to_load)
        if self._gathered is not None:
            return {**self._group_entries(), KEY: self._gathered}
        self.expect_finite()
        parts = dict(find_parts(self.sparse.state_dict()["state"]) or {})
        entries = {**self._group_entries(), KEY: parts}
        if self._save_adamw_state:
            state = cast(SparseAdamW, self.sparse).adamw_state_dict()["state"]
            for i, name in enumerate(self._named):
                entries.update({f"state.{name}.{key}": value for key, value in state[i].items()})
        return entries

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if KEY in state_dict:
            state = {0: {KEY: state_dict[KEY]}}
        else:
            state = {
                i: {key: state_dict[f"state.{name}.{key}"] for key in ("step", *MOMENTS)}
                for i, name in enumerate(self._named)
            }
        groups = torch.optim.Optimizer.state_dict(self.sparse)["param_groups"]
        for group in groups:
            prefix = f"param_groups.{group['param_names'][0]}"
            group.update({k: state_dict[f"{prefix}.{k}"] for k in group if k not in _NOT_SAVED})
        self.sparse.load_state_dict({"state": state, "param_groups": groups})

    def _group_entries(self) -> dict[str, Any]:
        return {
            f"param_groups.{name}.{option}": value
            for group in self.sparse.param_groups
            for name in group["param_names"]
            for option, value in group.items()
            if option not in _NOT_SAVED
        }

    def _entries_to_load(self, saved: set[str]) -> dict[str, Any]:
        entries = self._group_entries()
        parts = [key.removeprefix(f"{KEY}.") for key in saved if key.startswith(f"{KEY}.")]
        has_moments = all(f"state.{name}.step" in saved for name in self._named)
        own = _frameworks.replica_key(self.sparse)
        # These two entries suffice: the load planner adds the others from the checkpoint.
        if parts and (not has_moments or ranks_to_load(parts, own)):
            marker = torch.zeros(1, dtype=torch.uint8, device="cpu")
            return {**entries, KEY: {"ranks": torch.tensor(0, device="cpu"), own.key: marker}}
        if parts:
            warnings.warn(
                "scape: the checkpoint's model was split in another way, so only AdamW's state is "
                "loaded; the error-feedback residual is lost and the sparsity warm-up begins anew",
                stacklevel=1,
            )
        for name, p in self._named.items():
            entries[f"state.{name}.step"] = torch.zeros((), device="cpu")
            for moment in MOMENTS:
                entries[f"state.{name}.{moment}"] = torch.empty_like(p, dtype=torch.float32)
        return entries
