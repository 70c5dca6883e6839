# SPDX-License-Identifier: Apache-2.0
"""Serializes an entry with torch.save, for torch.load with weights_only.

The pickle calls rebuild() for the types that torch does not accept by itself. It only refers to
large tensors and to DTensors, which are stored apart, so that ranks can share them.
"""

import io
import pickle
import sys
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Callable, Mapping
from enum import Enum
from functools import partial
from pathlib import Path, PurePath
from types import FunctionType, SimpleNamespace
from typing import Any

import numpy as np
import torch

from .._torch.internals import TENSOR_UNPICKLER
from . import generators

_FACTORIES: list[Any] = [None, int, float, list, dict, set]  # those of a defaultdict
_BASES = int, float, str, bytes, list, tuple, set, frozenset
_NATIVE = {OrderedDict, Counter, torch.Size, torch.Tensor, type, FunctionType}
_MOST_GPUS = 64


def rebuild(kind: str, *arguments: Any) -> Any:
    """Files name this function, and loads() puts another in its place."""
    raise pickle.UnpicklingError(f"only scape.Checkpoints can load this {kind}")


def _reduced(value: Any) -> tuple[Any, ...] | None:
    """Returns the arguments of rebuild(), or None to leave `value` to torch."""
    kind = type(value)
    if kind in _NATIVE or kind in torch.serialization.get_safe_globals():
        return None
    if (kind in (np.ndarray, np.memmap) or isinstance(value, np.generic)) and value.dtype != object:
        data = torch.from_numpy(np.array(value, order="C").reshape(-1).view(np.uint8))
        shape = value.shape if isinstance(value, np.ndarray) else None
        return "array", data, np.lib.format.dtype_to_descr(value.dtype), shape
    if generators.is_generator(value):
        return "generator", generators.kind_of(value), generators.state_of(value)
    if isinstance(value, Enum):
        return "enum", kind.__module__, kind.__qualname__, value.value
    if isinstance(value, tuple) and hasattr(kind, "_fields"):
        return "namedtuple", kind.__module__, kind.__qualname__, kind._fields, [*value]
    if isinstance(value, PurePath):
        return "path", str(value)
    if isinstance(value, deque):
        return "deque", [*value], value.maxlen
    if kind is defaultdict and value.default_factory in _FACTORIES:
        return "defaultdict", _FACTORIES.index(value.default_factory), {**value}
    if isinstance(value, Mapping):
        return "plain", {**value}
    if isinstance(value, _BASES):
        base: Any = next(each for each in _BASES if isinstance(value, each))
        return "plain", str.__str__(value) if base is str else base(value)
    if hasattr(kind, "__float__") and not isinstance(value, (torch.Tensor, np.ndarray, complex)):
        return "plain", float(value)
    return None


def is_usual(value: Any) -> bool:
    """Whether the pickle of any plain module may have this object, function or class."""
    if isinstance(value, (torch.Tensor, torch.dtype, dict)) or value is OrderedDict:
        return True
    name = getattr(value, "__name__", "")
    is_storage = isinstance(value, type) and value.__module__ == "torch" and "Storage" in name
    return value is rebuild or is_storage or name == TENSOR_UNPICKLER


def _class_named(module: str, name: str, base: type) -> Any:
    """Returns a subclass of `base` that is imported already, or None."""
    found: Any = sys.modules.get(module)
    for word in name.split("."):
        found = getattr(found, "__dict__", {}).get(word)
    return found if isinstance(found, type) and issubclass(found, base) else None


def _array(data: torch.Tensor, description: Any, shape: tuple[int, ...] | None) -> Any:
    # frombuffer refuses object dtypes, so a file cannot create arbitrary objects here.
    values = np.frombuffer(np.from_dlpack(data), np.lib.format.descr_to_dtype(description))
    return values[0] if shape is None else values.reshape(shape).copy()


def _namedtuple(module: str, name: str, fields: tuple[str, ...], values: list[Any]) -> Any:
    kind = _class_named(module, name, tuple)
    if getattr(kind, "_fields", None) != fields:
        make: Any = namedtuple
        kind = make(name.rpartition(".")[2], fields, rename=True)
    return tuple.__new__(kind, values)


_BUILDERS: dict[str, Callable[..., Any]] = {
    "array": _array,
    "generator": lambda kind, state: generators.with_state(generators.seeded(kind), state),
    "enum": lambda module, name, x: (_class_named(module, name, Enum) or (lambda x: x))(x),
    "namedtuple": _namedtuple,
    "integer": partial(torch.tensor, device="cpu"),
    "path": Path,
    "deque": deque,
    "defaultdict": lambda factory, items: defaultdict(_FACTORIES[factory], items),
    "plain": lambda value: value,
}


def dumps(value: object, refer: Callable[[Any], tuple[Any, ...] | None]) -> torch.Tensor:
    """Returns the bytes of `value`. For an object that is stored apart, `refer` returns a kind, and
    the arguments for the builder of that kind."""

    class Pickler(pickle.Pickler):
        def reducer_override(self, each: Any) -> Any:
            arguments = refer(each) or _reduced(each)
            return NotImplemented if arguments is None else (rebuild, arguments)

    torch.save(value, file := io.BytesIO(), SimpleNamespace(Pickler=Pickler, __name__="pickle"))
    return torch.frombuffer(bytearray(file.getbuffer()), dtype=torch.uint8)


def loads(data: torch.Tensor, device: torch.device, **builders: Callable[..., Any]) -> Any:
    """Reads what dumps() has returned. Tensors that were on a GPU go to `device`."""
    build = partial(lambda every, kind, *rest: every[kind](*rest), {**_BUILDERS, **builders})
    names = f"{__name__}.rebuild", "builtins.frozenset", "builtins.bytes"
    devices = {f"cuda:{i}": str(device) for i in range(_MOST_GPUS)}
    with torch.serialization.safe_globals([*zip((build, frozenset, bytes), names)]):
        return torch.load(io.BytesIO(data.numpy()), devices, weights_only=True, mmap=False)
