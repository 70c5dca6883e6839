# SPDX-License-Identifier: Apache-2.0
"""Puts saved values into the script's objects, in place."""

import copy
from collections import deque
from collections.abc import Callable, Collection, Mapping, MutableMapping
from enum import Enum
from functools import partial
from typing import Any

import numpy as np
import torch

from .._model.parallel import is_distributed
from .._model.parameters import local
from .._model.storage import expect_present
from .._torch.internals import is_module_state
from .._watch.audit import listed
from . import generators
from .saved import Nested
from .shards import assembled, shard_of
from .snapshot import memory_of
from .state import State, holds_only_atoms, is_stateful, leaves_of


def _refill(container: Any, content: Any) -> None:
    container.clear()
    (container.update if hasattr(container, "update") else container.extend)(content)


def _is_writable(tensor: torch.Tensor) -> bool:
    own = local(tensor)
    is_dense = own.layout == torch.strided and not (own.is_quantized or own.is_inference())
    return is_dense and all(step or n < 2 for n, step in zip(own.shape, own.stride()))


class Restoration:
    """Plans a load. The constructor changes nothing, and raises ValueError if a value does not fit.

    Args:
        present: the entries' values before the load.
        weights: the entries that held a model's weights at the save.
        seeds: for the generators that do not take their saved state, a seed by path.
    """

    def __init__(
        self,
        state: State,
        present: Mapping[str, Any],
        values: Mapping[str, Any],
        weights: Collection[str],
        seeds: Mapping[str, int],
    ) -> None:
        self._seeds, self._loads = seeds, list[tuple[Any, Any, Any]]()
        self._undoing: list[Callable[[], object]] = []
        self._writes: list[Callable[[], object]] = []
        # The script's objects may be one at the start that were several at the save.
        self._claims: dict[object, Any] = {}
        self._trained = {memory_of(p.tensor) for n in state.optimizers for p in state.trained(n)}
        names = [name for name in state.entries if name in values and name not in state.optimizers]
        for name in (n for n in dict.fromkeys([*state.modules, *weights, *names]) if n in names):
            entry, value = state.entries[name], values[name]
            if name in state.modules:
                self._plan_module(name, entry, present[name], value)
            elif is_stateful(entry):
                self._loads.append((entry, value, copy.deepcopy(present[name])))
            elif (result := self._plan(name, entry, value, False)) is not entry:
                if not isinstance(state.given, MutableMapping):
                    raise ValueError(f"'{name}' cannot be restored in place; make state a dict")
                self._writes.append(partial(state.given.__setitem__, name, result))

    def try_loads(self) -> None:
        """Calls the script's methods that may raise. undo() takes that back."""
        for entry, value, before in self._loads:
            self._undoing.append(partial(entry.load_state_dict, before))
            entry.load_state_dict(value)

    def undo(self) -> None:
        while self._undoing:
            self._undoing.pop()()

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def finish(self) -> None:
        self._undoing.clear()
        for write in self._writes:
            write()

    def _plan_module(self, name: str, module: torch.nn.Module, here: Any, there: Any) -> None:
        self._expect_keys(name, here, there)
        parameters, may_raise = dict(module.named_parameters(remove_duplicate=False)), False
        for key, live in here.items():
            if not (torch.is_tensor(live) and torch.is_tensor(there[key])):
                may_raise = True
                continue
            there[key] = self._placed(f"{name}.{key}", live, there[key], key in parameters)
            self._claims[memory_of(live)] = there[key]
            may_raise |= live.shape != there[key].shape or key.endswith("_extra_state")
        if may_raise:
            memo = {id(t): t.to("cpu", copy=True) for k, t in here.items() if k in parameters}
            self._loads.append((module, there, copy.deepcopy(here, memo)))
        else:
            self._writes.append(partial(module.load_state_dict, there))

    def _expect_keys(self, path: str, here: Mapping[str, Any], there: object) -> None:
        if differing := sorted(here.keys() ^ (there.keys() if isinstance(there, Mapping) else ())):
            raise ValueError(f"only one of '{path}' and its checkpoint has {listed(differing)}")

    def _placed(self, path: str, live: torch.Tensor, saved: torch.Tensor, is_fixed: bool) -> Any:
        expect_present(live, f"'{path}'", ValueError)
        if is_fixed and live.shape != saved.shape:
            shapes = f"{tuple(saved.shape)} and has shape {tuple(live.shape)}"
            raise ValueError(f"'{path}' was saved with shape {shapes}")
        is_split_now = is_distributed(live) and not is_distributed(saved)
        return assembled(path, live, [shard_of(saved)]) if is_split_now else saved

    def _plan(self, path: str, live: Any, saved: Any, is_fixed: bool) -> Any:
        """Returns what stands at `path` after the load: `live` if that can take the saved value.
        A tensor that `is_fixed` belongs to a module, and keeps its shape and dtype."""
        if is_stateful(live):
            return live
        if generators.is_generator(live):
            return self._plan_generator(path, live, saved)
        if torch.is_tensor(live) and torch.is_tensor(saved):
            return self._plan_tensor(path, live, saved, is_fixed)
        if self._claims.setdefault(id(live), (live, saved))[1] is not saved:
            live = None
        if isinstance(live, Mapping) and isinstance(saved, Mapping):
            return self._plan_mapping(path, live, saved)
        sequences = list, tuple, deque
        if isinstance(live, sequences) and isinstance(saved, sequences):
            return self._plan_sequence(path, live, saved)
        if isinstance(live, np.ndarray) and isinstance(saved, np.ndarray):
            if (live.shape, live.dtype) == (saved.shape, saved.dtype) and live.flags.writeable:
                self._writes.append(partial(np.copyto, live, saved))
                return live
        elif type(live) is type(saved) and isinstance(live, (set, bytearray)):
            self._writes.append(partial(_refill, live, saved))
            return live
        elif type(live) is type(saved) and hasattr(live, "__dict__") and not isinstance(live, Enum):
            self._plan_mapping(path, vars(live), vars(saved))
            return live
        if lacking := [x.name for _, x in leaves_of(saved, "") if isinstance(x, Nested)]:
            raise ValueError(f"state has no object that can load {listed(lacking)}")
        return saved

    def _plan_generator(self, path: str, live: Any, saved: Any) -> Any:
        kind = generators.kind_of(live)
        if path in self._seeds:
            saved = generators.seeded(kind, self._seeds[path])
        state = generators.state_of(saved) if generators.is_generator(saved) else saved
        try:
            generators.with_state(generators.seeded(kind), state)
        except Exception as error:  # Each library has errors of its own.
            raise ValueError(f"'{path}' was not saved from this kind of generator") from error
        self._writes.append(partial(generators.with_state, live, state))
        return live

    def _plan_tensor(self, path: str, live: torch.Tensor, saved: Any, is_fixed: bool) -> Any:
        memory = memory_of(live) if local(live).numel() else (id(live),)
        is_fixed = is_fixed or isinstance(live, torch.nn.Parameter) or memory in self._trained
        saved = self._placed(path, live, saved, is_fixed and memory not in self._claims)
        if not (_is_writable(live) and _is_writable(saved)):
            return saved
        first, own = local(self._claims.setdefault(memory, saved)).detach(), local(saved).detach()
        if memory_of(first) != memory_of(own) and own.numel():
            is_alike = (first.dtype, first.shape) == (own.dtype, own.shape)
            is_equal = is_alike and torch.allclose(first.to(own.device), own, 0, 0, equal_nan=True)
            return live if is_equal else saved
        if live.shape == saved.shape and (is_fixed or live.dtype == saved.dtype):
            self._writes.append(partial(live.copy_, saved))
        elif type(live) is type(saved) is torch.Tensor and not live.requires_grad:
            self._writes.append(partial(setattr, live, "data", saved.to(live.device)))
        else:
            return saved
        return live

    def _plan_mapping(self, path: str, live: Mapping[Any, Any], saved: Mapping[Any, Any]) -> Any:
        tensors = filter(torch.is_tensor, live.values())
        is_model = is_module_state(live) and all(memory_of(t) not in self._claims for t in tensors)
        if is_model:
            self._expect_keys(path, live, saved)
        content = {k: self._plan(f"{path}.{k}", live.get(k), v, is_model) for k, v in saved.items()}
        for key, each in live.items():
            if is_stateful(each):
                content[key] = each
            elif key not in saved and torch.is_tensor(each) and memory_of(each) in self._trained:
                raise ValueError(f"the checkpoint lacks the trained '{path}.{key}'")
        if isinstance(live, MutableMapping):
            self._writes.append(partial(_refill, live, content))
            return live
        return live if all(live.get(key) is each for key, each in content.items()) else content

    def _plan_sequence(self, path: str, live: Any, saved: Any) -> Any:
        content, old = [*saved], dict(enumerate(live))
        if not holds_only_atoms(saved):
            content = [self._plan(f"{path}.{i}", old.get(i), x, False) for i, x in enumerate(saved)]
        content += filter(is_stateful, [*live][len(saved) :])
        if isinstance(live, list) or getattr(live, "maxlen", 0) == getattr(saved, "maxlen", -1):
            self._writes.append(partial(_refill, live, content))
            return live
        if isinstance(saved, deque):
            return deque(content, saved.maxlen)
        return (
            tuple.__new__(type(saved), content)
            if hasattr(saved, "_fields")
            else type(saved)(content)
        )
