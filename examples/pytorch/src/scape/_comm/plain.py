# SPDX-License-Identifier: Apache-2.0
"""Serializes messages between ranks without pickle, so that decoding one cannot run code.

A message is the length of a JSON text, that text, and raw bytes. In the text, a list starts with
the kind of value that it stands for. Of scape's own NamedTuples, dataclasses and enums only the
fields travel. A subclass of a built-in type arrives as that type.
"""

from __future__ import annotations

import builtins
import dataclasses
import io
import json
import sys
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from typing import Any

import numpy as np
import torch

_LENGTH_BYTES = 8
_COLLECTIONS: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}


def _is_ours(kind: type) -> bool:
    return kind.__module__.partition(".")[0] == "scape"


def _field_names(kind: Any) -> list[str] | None:
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return [*kind._fields] if hasattr(kind, "_fields") else None


def _encode(value: Any, raw: bytearray) -> Any:
    def node(name: str, *items: object) -> list[Any]:
        return [name, *(_encode(item, raw) for item in items)]

    kind = type(value)
    if _is_ours(kind):
        place = "scape", kind.__module__, kind.__name__
        if isinstance(value, Enum):
            return node(*place, value.value)
        if isinstance(value, Exception):
            return node(*place, str(value))
        if (names := _field_names(kind)) is not None:
            return node(*place, *(getattr(value, name) for name in names))
    if isinstance(value, np.generic) and value.dtype.kind in "biuf":
        return node("numpy", value.dtype.str, value.tobytes())
    if value is None or isinstance(value, (int, float, str)):
        return value
    if isinstance(value, (bytes, bytearray)):
        raw.extend(value)
        return ["bytes", len(raw) - len(value), len(raw)]
    for name, collection in _COLLECTIONS.items():
        if isinstance(value, collection):
            return node(name, *value)
    if isinstance(value, Mapping):
        return node("dict", *(item for pair in value.items() for item in pair))
    if isinstance(value, torch.dtype):
        return node("dtype", str(value).removeprefix("torch."))
    if isinstance(value, torch.Tensor):
        flat = torch.empty(value.numel(), dtype=value.dtype, device="cpu")
        data = flat.copy_(value.detach().flatten()).view(torch.uint8).numpy().tobytes()
        return node("tensor", value.dtype, value.shape, data)
    if isinstance(value, Exception):
        base = next(each for each in kind.__mro__ if each.__module__ == "builtins")
        return node("error", base.__name__, str(value))
    if hasattr(kind, "__float__"):  # a Fraction, a Decimal or an array of one element
        return float(value)
    raise TypeError(f"scape: a {kind.__name__} is not plain data, and cannot go to other ranks")


def _own_value(module: str, name: str, *fields: Any) -> Any:
    """Rebuilds one of scape's enums, exceptions, dataclasses or NamedTuples. For safety, it imports
    no module and does not call the constructors of dataclasses and NamedTuples.
    """
    kind: Any = vars(sys.modules[module])[name]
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


def _decode(node: Any, raw: memoryview) -> Any:
    if not isinstance(node, list):
        return node
    name, *items = (_decode(item, raw) for item in node)
    if name in _COLLECTIONS:
        return _COLLECTIONS[name](items)
    if name == "dict":
        return dict(zip(items[::2], items[1::2]))
    if name == "scape":
        return _own_value(*items)
    if name == "bytes" and 0 <= items[0] <= items[1] <= len(raw):
        return bytes(raw[items[0] : items[1]])
    if name == "numpy" and np.dtype(items[0]).kind in "biuf":
        return np.frombuffer(items[1], items[0])[0]
    if name == "dtype" and isinstance(dtype := vars(torch)[items[0]], torch.dtype):
        return dtype
    if name == "tensor" and not str(items[0]).startswith("torch.q"):
        dtype, shape, data = items
        if not data:
            return torch.empty(0, dtype=dtype, device="cpu").view(shape)
        return torch.frombuffer(bytearray(data), dtype=dtype).view(shape).clone()
    if name == "error" and issubclass(error := vars(builtins)[items[0]], Exception):
        return error(str(items[1]))
    raise ValueError(f"it has an invalid {name!r}")


def encode(value: object) -> bytearray:
    """Serializes `value`, or raises TypeError for an unsupported type. Tensors must be dense, and
    are decoded on the CPU.
    """
    raw = bytearray()
    text = json.dumps(_encode(value, raw), separators=(",", ":")).encode()
    return bytearray().join([len(text).to_bytes(_LENGTH_BYTES, "little"), text, raw])


def decode(message: bytes | bytearray) -> Any:
    """Deserializes a message from encode(). Raises ValueError if it is malformed."""
    end = _LENGTH_BYTES + int.from_bytes(message[:_LENGTH_BYTES], "little")
    try:
        return _decode(json.loads(message[_LENGTH_BYTES:end]), memoryview(message)[end:])
    except (LookupError, RuntimeError, TypeError, ValueError) as error:
        raise ValueError(
            f"scape: a message of another rank cannot be read ({error}); all ranks need the same "
            "release of scape, and must make the same calls"
        ) from error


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


def load_tensors(data: bytes, map_location: Any = "cpu") -> Any:
    """Safely loads tensors that torch.save() wrote. The legacy tar format and TorchScript archives
    raise ValueError, because `weights_only` does not protect them before torch 2.6.
    """
    is_archive = data.startswith(b"PK\x03\x04")
    if not is_archive or torch.PyTorchFileReader(io.BytesIO(data)).has_record("constants.pkl"):
        raise ValueError("scape: these bytes are no archive of tensors")
    return torch.load(io.BytesIO(data), map_location=map_location, weights_only=True)
