# SPDX-License-Identifier: Apache-2.0
"""Tensors of bytes that stay in the file that torch.save wrote, and are read by range.

torch.load reads a whole tensor, and so does torch.distributed.checkpoint before it narrows one. But
the file is a zip archive without compression, so each tensor's bytes lie in it as they are.
"""

import io
import pickle
import struct
import zipfile
from collections import OrderedDict
from collections.abc import Callable
from functools import cache
from typing import Any, TypeAlias

import numpy as np
import torch

from .._torch import internals

Read = Callable[[int, int], bytes]  # read(begin, end) returns that range of bytes

_COPY_BYTES = 1 << 24
# A zip member's local header, which ends with the lengths of the file name and the extra field.
_LOCAL_HEADER = struct.Struct("<26xHH")


class Stored:
    """A lazy stand-in for a byte tensor in a state_dict. Slicing it reads from the file, or raises
    ValueError. Pickling or deep-copying it yields the real tensor.
    """

    def __init__(self, read: Read, size: int) -> None:
        self._read, self._size = read, size

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, part: slice) -> np.ndarray:
        begin, end, _ = part.indices(self._size)
        try:
            data = self._read(begin, end) if begin < end else b""
        except Exception as error:  # each storage backend has its own exception types
            raise ValueError(f"the state's file is corrupt or cannot be read ({error})") from error
        if len(data) < end - begin:
            raise ValueError("the state is corrupt: its file was cut short")
        return np.frombuffer(data, np.uint8)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return in_memory(self).__reduce_ex__(protocol)

    def __deepcopy__(self, _: object) -> torch.Tensor:
        return in_memory(self)


Entry: TypeAlias = torch.Tensor | Stored


def in_memory(entry: Entry) -> torch.Tensor:
    """The entry as a tensor on the CPU."""
    if not isinstance(entry, Stored):
        return entry.cpu()
    tensor = torch.empty(len(entry), dtype=torch.uint8, device="cpu")
    for first in range(0, len(entry), _COPY_BYTES):
        tensor.numpy()[first : first + _COPY_BYTES] = entry[first : first + _COPY_BYTES]
    return tensor


def stored_tensor(read: Read, offset: int, length: int, size: int) -> Stored:
    """Returns a lazy reader for a tensor of `size` bytes, which torch.save wrote into the `length`
    bytes at `offset`. This call reads nothing.
    """
    inner = cache(lambda: read_saved(_shifted(read, offset), length))
    return Stored(lambda begin, end: inner()._read(begin, end), size)


def read_saved(read: Read, size: int) -> Any:
    """Like torch.load of plain containers, but tensors of bytes are Stored, and an int64 scalar is
    an int. Refuses everything else."""
    members = zipfile.ZipFile(_File(read, size)).infolist()
    by_name = {member.filename.partition("/")[2]: member for member in members}

    def content(name: str) -> Read:
        at = by_name[name].header_offset
        if by_name[name].compress_type != zipfile.ZIP_STORED:
            raise pickle.UnpicklingError("the archive has been compressed")
        fields = _LOCAL_HEADER.unpack(read(at, at + _LOCAL_HEADER.size))
        return _shifted(read, at + _LOCAL_HEADER.size + sum(fields))

    def tensor(storage: tuple[Any, ...], offset: int, shape: tuple[int, ...], *_: object) -> Any:
        data = content(f"data/{storage[2]}")
        if storage[1] == "LongStorage":
            return int.from_bytes(data(8 * offset, 8 * offset + 8), "little")
        return Stored(_shifted(data, offset), *shape)

    known = {internals.TENSOR_UNPICKLER: tensor, "OrderedDict": OrderedDict}

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, storage: Any) -> Any:
            return storage

        def find_class(self, module: str, name: str) -> Any:
            if name not in (*known, "ByteStorage", "LongStorage"):
                raise pickle.UnpicklingError(f"{module}.{name} is no part of a state")
            return known.get(name, name)

    return Unpickler(io.BytesIO(content("data.pkl")(0, by_name["data.pkl"].file_size))).load()


def _shifted(read: Read, offset: int) -> Read:
    return lambda begin, end: read(offset + begin, offset + end)


class _File:
    """The minimal file interface that zipfile needs, on top of a function that reads ranges."""

    def __init__(self, read: Read, size: int) -> None:
        self._read, self._size, self._at = read, size, 0

    def tell(self) -> int:
        return self._at

    def seek(self, offset: int, whence: int = 0) -> int:
        self._at = max((0, self._at, self._size)[whence] + offset, 0)
        return self._at

    def read(self, count: int = -1) -> bytes:
        begin, self._at = self._at, self._size if count < 0 else min(self._at + count, self._size)
        return self._read(begin, self._at) if begin < self._at else b""
