# SPDX-License-Identifier: Apache-2.0
"""Reruns the post-step hooks that edit weights, after deliver() or flush() has updated them.

Other hooks may count steps or read gradients, and must not run twice. A hook is classified by the
torch operations that it calls. Values and version counters would not suffice: a clamp may change no
value, and a write through `.data` does not increment the version.

The further call is right for a constraint, such as a mask. A hook that shrinks or averages the
weights runs once too often, so the script gets a warning.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from .._model.parallel import is_distributed
from .._model.parameters import Parameter, local
from .._torch import internals
from .._watch.audit import Audit, listed

_ASSIGNMENTS = {"__setitem__", "__iadd__", "__isub__", "__imul__", "__itruediv__", "__idiv__"}
_KEEP_VALUES = {"requires_grad_", "share_memory_", "detach_"}
_SAMPLE = 4096  # About this many elements of each weight are compared.


def _storage(tensor: torch.Tensor) -> int:
    """Returns the address of the tensor's storage, or 0 if it has none."""
    try:
        part = internals.local_tensor(tensor) if is_distributed(tensor) else tensor
        return int(part.untyped_storage().data_ptr())
    except RuntimeError:
        return 0


class _Writes(TorchFunctionMode):  # type: ignore[misc]
    """Notices operations that write to the memory of some tensors."""

    def __init__(self, tensors: Sequence[torch.Tensor]) -> None:
        super().__init__()
        self._tensors, self.found = tensors, False

    @cached_property
    def _storages(self) -> set[int]:
        return {*map(_storage, self._tensors)} - {0}

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if not torch.compiler.is_compiling() and not self.found:
            self._inspect(function, args, kwargs)
        return function(*args, **kwargs)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _inspect(self, function: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> None:
        name = getattr(function, "__name__", "")
        in_place = name.endswith("_") and not name.endswith("__") and name not in _KEEP_VALUES
        sets_data = name == "__set__" and getattr(function, "__self__", None) is torch.Tensor.data
        written = kwargs.get("out")
        if in_place or sets_data or name in _ASSIGNMENTS or kwargs.get("inplace"):
            written = args[0] if args else kwargs.get("tensor")
        targets = written if isinstance(written, (list, tuple)) else [written]
        self.found = any(torch.is_tensor(t) and _storage(t) in self._storages for t in targets)


def _weights(p: Parameter) -> torch.Tensor:
    return local(p.tensor).detach()


def _norm(p: Parameter) -> torch.Tensor:
    return torch.linalg.vector_norm(_weights(p), dtype=torch.float64)


def _sample(p: Parameter) -> torch.Tensor:
    # An odd stride avoids hitting the same few columns of a matrix.
    return _weights(p).flatten()[:: p.length // _SAMPLE | 1].clone()


def _was_constrained(p: Parameter, sample: torch.Tensor, norm: torch.Tensor) -> bool:
    """Returns whether the edits since `sample` was taken look like a mask, a clamp, or a
    renormalization to `norm`. Waits for the device."""
    now, (least, most) = _sample(p), _weights(p).aminmax()
    is_clamped = (now == sample) | (now == 0) | (now == least) | (now == most)
    return bool(is_clamped.all() or _norm(p).isclose(norm, rtol=1e-6, atol=0))


class StepHooks:
    """Records which post-step hooks have written to the weights since the last step."""

    def __init__(self) -> None:
        self._editing: list[Callable[[Any], object]] = []
        self._norms: dict[Parameter, torch.Tensor] = {}

    def forget(self) -> None:
        self._editing, self._norms = [], {}

    def before_update(self, parameters: Sequence[Parameter]) -> None:
        """Records the weights' norms for repeat(), if that has a hook to run."""
        watched = parameters if self._editing else ()
        self._norms = {p: _norm(p) for p in watched if p.listed and p.length}

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def run(
        self, hook: Callable[[Any], Any], optimizer: object, parameters: Sequence[Parameter]
    ) -> Any:
        """Returns hook(optimizer), and records the hook if it writes to `parameters`. It keeps no
        reference to the optimizer, so that `del optimizer` frees it."""
        tensors = [p.tensor for p in parameters]
        # Version counters reveal the writes of a compiled hook, which _Writes does not see.
        versions = [*map(internals.version_of, tensors)]
        with _Writes(tensors) as writes:
            result = hook(optimizer)
        if writes.found or versions != [*map(internals.version_of, tensors)]:
            self._editing.append(hook)
        return result

    def repeat(self, optimizer: object, audit: Audit) -> None:
        """Reruns the recorded hooks, and warns unless they act like constraints. The list is empty
        meanwhile, so that a hook which calls deliver() or flush() does not recurse."""
        editing, norms = self._editing, self._norms
        self.forget()
        samples = {p: _sample(p) for p in norms}
        for hook in editing:
            hook(optimizer)
        self._editing = editing
        if names := [p.name for p in norms if not _was_constrained(p, samples[p], norms[p])]:
            audit.warn(
                f"a post-step hook has edited {listed(names)} once more after deliver() or "
                "flush(), as a constraint must. If it shrinks or averages the weights, that is one "
                "call too many: remove the hook before these calls, or edit in the training loop",
                "repeated hook",
            )
