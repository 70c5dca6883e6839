# SPDX-License-Identifier: Apache-2.0
"""Serializes values for other ranks, so that reading them cannot run code.

A value becomes a JSON tree and a list of tensors. torch.save writes both, and torch.load reads them
with weights_only. A message without tensors is only the JSON text, which is far quicker to read.
A node of the tree is a JSON scalar, or a list of a tag and that type's fields.
"""

import builtins
import dataclasses
import io
import json
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from typing import Any

import numpy as np
import torch

MOST_GATHERED_BYTES = 1 << 30  # This limits the messages of all ranks in one all-gather.

_ARCHIVE_START = b"PK"  # torch.save writes a ZIP file, and no JSON text begins so.
_ATOMS = {type(None), bool, int, float, str}
_SEQUENCES: dict[str, Any] = {k.__name__: k for k in (list, tuple, set, frozenset, torch.Size)}
_MAPPINGS: dict[str, Any] = {k.__name__: k for k in (dict, OrderedDict, Counter)}
# The default factories that a defaultdict may have.
_FACTORIES: list[Any] = [None, int, float, list, dict, set]


def _is_ours(kind: type) -> bool:
    return kind.__module__.partition(".")[0] == "scape"


def _field_names(kind: Any) -> list[str] | None:
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return [*kind._fields] if hasattr(kind, "_fields") else None


class Encoder:
    """Turns values into trees, and collects the `tensors` that these refer to by index."""

    def __init__(self) -> None:
        self.tensors: list[torch.Tensor] = []

    def encode(self, value: Any) -> Any:
        kind = type(value)
        if kind in _ATOMS:
            return value
        if kind in _SEQUENCES.values():
            return ["sequence", kind.__name__, self._encode_all(value)]
        # Keep a mapping's attributes too, since a module's state_dict stores its versions in one.
        if kind in _MAPPINGS.values():
            items = map(self._encode_all, (value, value.values()))
            return ["mapping", kind.__name__, *items, self.encode(getattr(value, "__dict__", None))]
        if kind is defaultdict and value.default_factory in _FACTORIES:
            return ["defaultdict", _FACTORIES.index(value.default_factory), self.encode({**value})]
        if kind is deque:
            return ["deque", self._encode_all(value), value.maxlen]
        if kind is bytes:
            return ["bytes", value.decode("latin1")]
        if (kind is np.ndarray or isinstance(value, np.generic)) and value.dtype.kind in "biufc":
            shape = [*value.shape] if kind is np.ndarray else None
            return ["numpy", value.tobytes().decode("latin1"), value.dtype.str, shape]
        return self._encode_other(value)

    def _encode_all(self, values: Iterable[Any]) -> list[Any]:
        if _ATOMS.issuperset(map(type, values)):
            return [*values]
        return [*map(self.encode, values)]

    def _encode_other(self, value: Any) -> Any:
        """Of scape's own NamedTuples, dataclasses and enums only the fields travel. A subclass of a
        built-in type arrives as that type."""
        kind = type(value)
        if _is_ours(kind):
            place = "record", kind.__module__, kind.__name__
            if isinstance(value, Enum):
                return [*place, [self.encode(value.value)]]
            if isinstance(value, Exception):
                return [*place, [str(value)]]
            if (names := _field_names(kind)) is not None:
                return [*place, self._encode_all([getattr(value, name) for name in names])]
        if isinstance(value, (int, float, str)):
            return value
        for base in _SEQUENCES.values():
            if isinstance(value, base):
                return self.encode(base(value))
        if isinstance(value, Mapping):
            return self.encode(dict(value))
        if isinstance(value, (bytes, bytearray)):
            return self.encode(bytes(value))
        if isinstance(value, torch.dtype):
            return ["dtype", str(value).removeprefix("torch.")]
        if isinstance(value, torch.Tensor):
            dense = torch.empty(value.shape, dtype=value.dtype, device="cpu")
            self.tensors.append(dense.copy_(value.detach()))
            return ["tensor", len(self.tensors) - 1]
        if isinstance(value, Exception):
            base = next(each for each in kind.__mro__ if each.__module__ == "builtins")
            return ["error", base.__name__, str(value)]
        if hasattr(kind, "__float__"):  # a Fraction or a Decimal
            return float(value)
        raise TypeError(f"scape: a {kind.__name__} is not plain data, and cannot go to other ranks")


class Decoder:
    """Rebuilds values from an Encoder's trees and tensors. A tag has a method `decode_<tag>`."""

    def __init__(self, tensors: Sequence[torch.Tensor]) -> None:
        self._tensors = tensors

    def decode(self, node: Any) -> Any:
        if not isinstance(node, list):
            return node
        return getattr(self, f"decode_{node[0]}")(*node[1:])

    def decode_sequence(self, kind: str, items: list[Any]) -> Any:
        return _SEQUENCES[kind](map(self.decode, items))

    def decode_mapping(self, kind: str, keys: list[Any], values: list[Any], others: Any) -> Any:
        mapping = _MAPPINGS[kind](dict(zip(map(self.decode, keys), map(self.decode, values))))
        if attributes := self.decode(others):
            vars(mapping).update(attributes)
        return mapping

    def decode_defaultdict(self, factory: int, items: Any) -> Any:
        return defaultdict(_FACTORIES[factory], self.decode(items))

    def decode_deque(self, items: list[Any], most: int | None) -> Any:
        return deque(map(self.decode, items), most)

    def decode_bytes(self, text: str) -> bytes:
        return text.encode("latin1")

    def decode_numpy(self, text: str, dtype: str, shape: list[int] | None) -> Any:
        # frombuffer refuses object dtypes, so a peer cannot create arbitrary objects here.
        values = np.frombuffer(text.encode("latin1"), dtype)
        return values[0] if shape is None else values.reshape(shape).copy()

    def decode_tensor(self, i: int) -> Any:
        return self._tensors[i]

    def decode_dtype(self, name: str) -> Any:
        if not isinstance(dtype := vars(torch)[name], torch.dtype):
            raise TypeError(f"{name} is no dtype")
        return dtype

    def decode_error(self, name: str, text: str) -> Any:
        if not issubclass(error := vars(builtins)[name], Exception):
            raise TypeError(f"{name} is no error")
        return error(str(text))

    def decode_record(self, module: str, name: str, nodes: list[Any]) -> Any:
        """Rebuilds one of scape's enums, exceptions, dataclasses or NamedTuples. For safety, it
        imports no module and does not call the constructors of dataclasses and NamedTuples."""
        kind, fields = vars(sys.modules[module])[name], [*map(self.decode, nodes)]
        if isinstance(kind, type) and _is_ours(kind):
            if issubclass(kind, Enum):
                (value,) = fields
                return kind(value)
            if issubclass(kind, Exception):
                return kind.__new__(kind, *fields)
            if (names := _field_names(kind)) is not None and len(names) == len(fields):
                if issubclass(kind, tuple):
                    return tuple.__new__(kind, fields)
                record: object = object.__new__(kind)
                for pair in zip(names, fields):
                    object.__setattr__(record, *pair)
                return record
        raise TypeError(f"{module}.{name} is no record of scape's with {len(fields)} fields")


def save_tensors(value: object) -> bytearray:
    torch.save(value, file := io.BytesIO())
    return bytearray(file.getbuffer())


def load_tensors(data: Any, map_location: Any = "cpu") -> Any:
    """Loads what torch.save() wrote. Raises ValueError if the bytes are corrupt, or hold more than
    torch accepts with weights_only."""
    try:
        return torch.load(io.BytesIO(data), map_location, weights_only=True, mmap=False)
    except torch.OutOfMemoryError:
        raise
    except Exception as error:  # torch has no type of its own for bad bytes.
        raise ValueError("these bytes are no archive of tensors") from error


def unpack(data: Any, map_location: Any = "cpu") -> tuple[Any, list[torch.Tensor]]:
    """Returns the tree and the tensors of a message. Raises ValueError if it is malformed."""
    try:
        is_archive = bytes(data[: len(_ARCHIVE_START)]) == _ARCHIVE_START
        text, tensors = load_tensors(data, map_location) if is_archive else (str(data, "ascii"), [])
        if not all(type(tensor) is torch.Tensor for tensor in tensors):
            raise TypeError("it has other objects among its tensors")
        return json.loads(text), tensors
    except (RecursionError, TypeError, ValueError) as error:
        raise _unreadable(error) from error


def _unreadable(error: Exception) -> ValueError:
    return ValueError(
        f"scape: a message of another rank cannot be read ({error}); all ranks need the same "
        "release of scape, and must make the same calls"
    )


def encode(value: object) -> bytearray:
    """Serializes `value`, or raises TypeError for an unsupported type. Tensors must be dense, and
    are decoded on the CPU.
    """
    tree = (encoder := Encoder()).encode(value)
    text = json.dumps(tree, separators=(",", ":"))
    return save_tensors((text, encoder.tensors)) if encoder.tensors else bytearray(text, "ascii")


def decode(message: bytes | bytearray) -> Any:
    """Deserializes a message from encode(). Raises ValueError if it is malformed."""
    tree, tensors = unpack(message)
    try:
        return Decoder(tensors).decode(tree)
    except (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError) as e:
        raise _unreadable(e) from e


def checked_lengths(lengths: list[int]) -> list[int]:
    """Returns the lengths that the ranks have announced for an all-gather. Raises ValueError,
    before any memory is taken, if they exceed the limit."""
    if sum(lengths) > MOST_GATHERED_BYTES:
        raise ValueError(
            f"scape: rank {lengths.index(max(lengths))} has announced a message of {max(lengths)} "
            f"bytes, and all ranks together may send {MOST_GATHERED_BYTES}; all must make the same "
            "calls"
        )
    return lengths


def arrives_equal(value: object) -> bool:
    try:
        return bool(decode(encode(value)) == value)
    except TypeError:
        return False


def like(own: Any, received: Any) -> Any:
    """Converts a received number or string to the type of this rank's `own` value, if that is a
    user's subclass such as an enum. Encoding reduces such values to their built-in type.
    """
    if isinstance(own, (list, tuple)) and isinstance(received, list) and own:
        return [like(own[min(i, len(own) - 1)], item) for i, item in enumerate(received)]
    is_subclass = type(received) in (int, float, str) and isinstance(own, type(received))
    if is_subclass and type(own).__module__ not in ("builtins", "numpy"):
        with suppress(TypeError, ValueError):
            if (converted := own if own == received else type(own)(received)) == received:
                return converted
    return received
