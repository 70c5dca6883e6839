# SPDX-License-Identifier: Apache-2.0
"""Reads and loads the objects in a Membership's `state`.

These objects may contain the model, the optimizer or a GradScaler. regroup() already moves the
weights and the optimizer's state, so this module skips both. Of the optimizer, it keeps only
max_grad_norm and the options of the parameter groups.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import islice
from numbers import Real
from typing import Any, Protocol, runtime_checkable

import torch
from torch.amp import GradScaler

from ... import _frameworks
from ..._torch import scaler as scaler_internals
from ...optimizer import SparseOptimizer
from ._copies import PICKLE_ADVICE, Copy, Decoder, Encoder, needs_pickle

# Limits on the search for GradScalers inside the objects, which may hold a whole data set.
_SEARCH_DEPTH, _SEARCH_WIDTH = 3, 64


@runtime_checkable
class Stateful(Protocol):
    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


def checked(objects: Iterable[Stateful]) -> list[Stateful]:
    if not isinstance(objects, Iterable) or isinstance(objects, (Stateful, Mapping)):
        raise TypeError(f"scape: state is a {type(objects).__name__}, expected a list of them")
    objects = [*objects]
    for i, each in enumerate(objects):
        if not isinstance(each, Stateful):
            raise TypeError(
                f"scape: state[{i}] is a {type(each).__name__}, which lacks state_dict() or "
                "load_state_dict()"
            )
    return objects


def _scalers_in(value: object, depth: int = _SEARCH_DEPTH) -> Iterator[GradScaler]:
    if isinstance(value, GradScaler):
        yield value
    elif depth > 0:
        held = value if isinstance(value, (dict, list, tuple)) else getattr(value, "__dict__", ())
        for child in islice(held.values() if isinstance(held, dict) else held, _SEARCH_WIDTH):
            yield from _scalers_in(child, depth - 1)


@contextmanager
def _overriding(owner: object, **methods: object) -> Iterator[None]:
    attributes = vars(owner)
    before = {name: attributes[name] for name in methods if name in attributes}
    attributes.update(methods)
    try:
        yield
    finally:
        for name in methods:
            del attributes[name]
        attributes.update(before)


def _is_option(value: Any) -> bool:
    if isinstance(value, (tuple, list)):
        return all(map(_is_option, value))
    is_scalar = type(value) is torch.Tensor and value.numel() == 1
    return is_scalar or value is None or isinstance(value, (str, Real))


class _Options:
    """Saves and loads the optimizer's settings that a scheduler may change, such as `lr`."""

    def __init__(self, optimizer: SparseOptimizer) -> None:
        self._optimizer = optimizer

    def state_dict(self) -> Any:
        return self._optimizer.max_grad_norm, [
            {k: v for k, v in group.items() if k not in ("params", "param_names") and _is_option(v)}
            for group in self._optimizer.param_groups
        ]

    def load_state_dict(self, state: Any) -> None:
        self._optimizer.max_grad_norm, options = state
        _frameworks.set_options(self._optimizer.param_groups, options)


class StateObjects:
    """Reads and loads the script's stateful objects, together with the optimizers' options.

    Attributes:
        follows_step: True if no rollback is needed after a failure, because there are no objects or
            because all of them align themselves with the optimizer's step.
    """

    def __init__(
        self, optimizer: SparseOptimizer, objects: Iterable[Stateful], allow_pickle: bool = False
    ) -> None:
        given = checked(objects)
        self._optimizer, self._optimizers = optimizer, _frameworks.stepped_by(optimizer)
        self._training = _frameworks.training_of(optimizer)
        self.classes = f"[{', '.join(type(each).__name__ for each in given)}]"
        self.follows_step = all(hasattr(each, "_scape_follows_step") for each in given)
        groups = {id(each.param_groups) for each in self._optimizers}
        self._named: dict[str, Stateful] = {
            f"state[{i}] ({type(each).__name__})": each
            for i, each in enumerate(given)
            if not (isinstance(each, torch.optim.Optimizer) and id(each.param_groups) in groups)
        }
        for i, each in enumerate(() if self.follows_step else self._optimizers):
            self._named[f"the options of optimizer {i}"] = _Options(each)
        self._scalers = {s for each in given for s in _scalers_in(each) if s.is_enabled()}
        self._allows_pickle = self._is_checked = allow_pickle

    def read(self) -> list[Encoder]:
        """Encodes each object's state_dict(). This does not synchronize with the GPU, unless one of
        those state_dict() methods does. The first call raises TypeError if one needs pickle, and
        that is not allowed."""
        numbers: set[int] = set()
        with self._without_optimizers() as stack:
            for scaler in self._scalers:
                found = scaler_internals.device_numbers(scaler)
                numbers.update(map(id, found.values()))
                stack.enter_context(
                    _overriding(scaler, **{k: partial(found.get, k) for k in found})
                )
            states = [(each, each.state_dict()) for each in self._named.values()]
        own = [Encoder(state, partial(self._weights_for, each), numbers) for each, state in states]
        if not self._is_checked:
            self._expect_plain(own)
            self._is_checked = True
        return own

    def load(self, copies: Sequence[Copy]) -> None:
        """Raises ValueError if an object cannot load its copy."""
        own = self.read()
        with self._without_optimizers() as stack:
            for scaler in self._scalers:
                scaler_internals.forget_step(scaler)
                load = partial(_load_unless_disabled, scaler.load_state_dict)
                stack.enter_context(_overriding(scaler, load_state_dict=load))
            for (name, each), copy, present in zip(self._named.items(), copies, own):
                how = self._weights_for(each), present.sharded, self._allows_pickle
                try:
                    each.load_state_dict(Decoder(copy, *how).state_dict())
                except torch.cuda.OutOfMemoryError:
                    raise
                except Exception as error:
                    cause = _frameworks.without_prefix(error)
                    raise ValueError(
                        f"scape: this replica is refused: {name} cannot load the state of the "
                        f"run's replicas ({type(error).__name__}: {cause})"
                    ) from error

    def set_loss_scale(self, scale: float) -> None:
        """Sets the scale of all GradScalers in `state`, and of the one that steps the optimizer."""
        for scaler in filter(None, {*self._scalers, self._training.health.scaler}):
            scaler.load_state_dict({**scaler.state_dict(), "scale": scale})

    def allow_updates(self) -> None:
        """Makes scaler.update() legal even though a failure ended the attempt() block before
        scaler.step() had completed."""
        for scaler in self._scalers:
            scaler_internals.allow_update(scaler, self._optimizer, self._training.device)

    def _expect_plain(self, own: Sequence[Encoder]) -> None:
        for name, state in zip(self._named, own):
            if held := next((held for held in state.objects if needs_pickle(held.value)), None):
                kind = type(held.value).__name__
                raise TypeError(f"scape: the {kind} in {name} needs pickle; {PICKLE_ADVICE}")

    def _without_optimizers(self) -> ExitStack:
        stack = ExitStack()
        for each in self._optimizers:
            empty = partial(torch.optim.Optimizer.state_dict, each)
            stack.enter_context(_overriding(each, state_dict=empty, load_state_dict=_ignore))
        return stack

    def _weights_for(self, owner: Stateful) -> list[torch.Tensor]:
        """Returns the tensors that a snapshot of `owner` need not copy, because regroup() moves
        them or because they are local to each rank."""
        groups = (group for each in self._optimizers for group in each.param_groups)
        listed = [p for group in groups for p in group["params"]]
        trained = {p for p in listed if p.requires_grad}
        if isinstance(owner, torch.nn.Module) and trained.isdisjoint(owner.parameters()):
            # Copy a module without trained parameters in full, even if it is part of the model. It
            # may be a moving average of the weights.
            return []
        model = self._training.rank_local.model
        own = _frameworks.rank_local_tensors(self._optimizer)
        return [*listed, *(() if model is None else model.parameters()), *own.values()]


def _ignore(state_dict: object) -> None:
    pass


def _load_unless_disabled(load: Any, state_dict: Mapping[str, Any]) -> None:
    """Loads a GradScaler's state unless it is empty, which means that the sender's scaler is
    disabled. This replica then keeps its own scale, since scales may differ between replicas."""
    if state_dict:
        load(state_dict)
