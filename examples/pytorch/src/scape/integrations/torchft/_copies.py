# SPDX-License-Identifier: Apache-2.0
"""Copies a state_dict into a JSON-compatible tree and a list of tensors, and back.

A node of the tree is a JSON scalar, or a list of a type tag and that type's fields. Unless the
Decoder is allowed to unpickle, a peer's data can only create the tagged types and those that
torch.load accepts with weights_only.
"""

from __future__ import annotations

import copy
import hashlib
import io
import json
import pickle
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch.distributed.tensor import DTensor

from ..._torch import internals

_ATOMS = {type(None), bool, int, float, str}
_SEQUENCES: dict[str, Any] = {k.__name__: k for k in (list, tuple, set, frozenset, torch.Size)}
_MAPPINGS: dict[str, Any] = {k.__name__: k for k in (dict, OrderedDict, Counter)}
# The default factories of a defaultdict that can be encoded without pickle.
_FACTORIES: list[Any] = [None, int, float, list, dict, set]

Weights = Callable[[], Sequence[torch.Tensor]]


def to_bytes(value: object) -> bytes:
    torch.save(value, data := io.BytesIO())
    return data.getvalue()


def _on_own_device(storage: Any, location: str) -> Any:
    return storage.cuda() if location.startswith("cuda") else storage


def from_bytes(data: Any, unpickles: bool = False) -> Any:
    return torch.load(io.BytesIO(data), _on_own_device, weights_only=not unpickles)


def needs_pickle(value: object) -> bool:
    try:
        from_bytes(to_bytes(value))
    except pickle.UnpicklingError:
        return True
    return False


def _is_dense(value: Any) -> bool:
    if type(value) not in (torch.Tensor, torch.nn.Parameter):
        return False
    return value.layout is torch.strided and not (value.is_quantized or value.is_meta)


def _address_of(tensor: torch.Tensor) -> object:
    """Returns a key for the tensor's memory, which is equal for a tensor and its detach()."""
    own = internals.local_tensor(tensor) if isinstance(tensor, DTensor) else tensor
    return (own.data_ptr(), tensor.shape, tensor.dtype) if _is_dense(own) else id(tensor)


def _sharding_of(tensor: DTensor) -> str:
    return repr((tensor.shape, tensor.placements, tensor.device_mesh.mesh.tolist()))


def _kind(tensor: torch.Tensor) -> object:
    return tensor.shape, tensor.dtype, tensor.device


class _Object:
    """Holds a deep copy of a value whose type the Encoder has no tag for. The value is pickled only
    when needed, because pickling could synchronize with the GPU."""

    def __init__(self, value: object) -> None:
        try:
            self.value = copy.deepcopy(value)
        except RuntimeError:  # deepcopy refuses a value that holds a tensor with a grad_fn.
            self.value = from_bytes(to_bytes(value), unpickles=True)

    def as_text(self) -> str:
        return to_bytes(self.value).hex()


class Copy:
    def __init__(self, tree: Any, tensors: list[torch.Tensor]) -> None:
        self.tree, self.tensors = tree, tensors

    @cached_property
    def _text(self) -> str:
        return json.dumps(self.tree, default=_Object.as_text)

    @cached_property
    def digest(self) -> bytes:
        """A hash of the tree and the tensors' contents. Computing it synchronizes with the GPU."""
        total = hashlib.sha256(self._text.encode())
        for tensor in self.tensors:
            total.update(repr((tensor.shape, tensor.dtype)).encode())
            if tensor.numel() > 0:
                total.update(tensor.cpu().view(-1).view(torch.uint8).numpy())
        return total.digest()[:16]

    def pack(self) -> torch.Tensor:
        torch.save((self._text, self.tensors), data := io.BytesIO())
        return torch.frombuffer(data.getbuffer(), dtype=torch.uint8)

    @staticmethod
    def unpack(data: torch.Tensor) -> Copy:
        text, tensors = from_bytes(data.numpy())
        return Copy(json.loads(text), tensors)


class Encoder:
    """Encodes one state_dict as a tree, without synchronizing with the GPU.

    Attributes:
        objects: the state_dict's values whose types have no tag, and which may need pickle.
        sharded: the state_dict's DTensors.
    """

    def __init__(self, state: object, weights: Weights, numbers: Collection[int]) -> None:
        """The tensors that `weights` returns are encoded by their index instead of being copied.
        `numbers` has the id() of each scalar tensor that is to be decoded as a Python number."""
        self._get_weights, self._numbers = weights, numbers
        self._found: list[torch.Tensor] = []
        self.objects: list[_Object] = []
        self.sharded: list[DTensor] = []
        self._tree = self._encode(state)

    def copy(self, spare: Copy | None) -> Copy:
        """Copies the state's tensors. It reuses and overwrites those of the old copy `spare`."""
        free, batches = defaultdict(list), defaultdict(list)
        for tensor in reversed(spare.tensors) if spare else ():
            free[_kind(tensor)].append(tensor)
        with torch.inference_mode(False), torch.no_grad():
            copies = [(free[_kind(t)] or [t.new_empty(t.shape)]).pop() for t in self._found]
            for to, tensor in zip(copies, self._found):
                batches[to.dtype, to.device].append((to, tensor))
            for batch in batches.values():
                internals.foreach_copy_(*zip(*batch))
        return Copy(self._tree, copies)

    @cached_property
    def _weight_at(self) -> dict[object, int]:
        return {_address_of(weight): i for i, weight in enumerate(self._get_weights())}

    def _encode_all(self, values: Iterable[Any]) -> list[Any]:
        if _ATOMS.issuperset(map(type, values)):
            return [*values]
        return [*map(self._encode, values)]

    def _encode(self, value: Any) -> Any:
        kind = type(value)
        if kind in _ATOMS:
            return value
        if kind is DTensor or _is_dense(value):
            return self._encode_tensor(value)
        if kind in _SEQUENCES.values():
            return [kind.__name__, self._encode_all(value)]
        # Keep a mapping's attributes too, since a module's state_dict stores its versions in one.
        if kind in _MAPPINGS.values():
            attributes = self._encode(getattr(value, "__dict__", None))
            return [kind.__name__, *map(self._encode_all, (value, value.values())), attributes]
        if kind is defaultdict and value.default_factory in _FACTORIES:
            return ["defaultdict", _FACTORIES.index(value.default_factory), self._encode({**value})]
        if kind is deque:
            return ["deque", self._encode([*value]), value.maxlen]
        if kind is bytes:
            return ["bytes", value.decode("latin1")]
        if (kind is np.ndarray or isinstance(value, np.generic)) and value.dtype.kind in "biufc":
            shape = [*value.shape] if kind is np.ndarray else None
            return ["numpy", self._encode(value.tobytes()), value.dtype.str, shape]
        self.objects.append(_Object(value))
        return ["object", self.objects[-1]]

    def _encode_tensor(self, tensor: torch.Tensor) -> list[Any]:
        if id(tensor) in self._numbers:
            self._found.append(tensor)
            return ["number", len(self._found) - 1]
        if (weight := self._weight_at.get(_address_of(tensor))) is not None:
            return ["weight", weight]
        sharding, is_parameter = None, isinstance(tensor, torch.nn.Parameter)
        if isinstance(tensor, DTensor):
            self.sharded.append(tensor)
            sharding = _sharding_of(tensor)
        self._found.append(internals.local_tensor(tensor) if sharding else tensor)
        return ["tensor", len(self._found) - 1, sharding, is_parameter, tensor.requires_grad]


class Decoder:
    """Rebuilds a state_dict from a Copy. The result shares no memory with the Copy."""

    def __init__(
        self, of: Copy, weights: Sequence[torch.Tensor], sharded: Sequence[DTensor], unpickles: bool
    ) -> None:
        """Each decoded DTensor takes its device mesh from a tensor in `weights` or `sharded` that
        has the same shape and sharding."""
        self._copy, self._own_weights, self._unpickles = of, weights, unpickles
        self._like = {_sharding_of(t): t for t in (*weights, *sharded) if isinstance(t, DTensor)}

    def state_dict(self) -> Any:
        return self._decode(self._copy.tree)

    def _decode(self, node: Any) -> Any:
        if not isinstance(node, list):
            return node
        tag, first, *rest = node
        if tag in _SEQUENCES:
            return _SEQUENCES[tag](map(self._decode, first))
        if tag in _MAPPINGS:
            items = zip(map(self._decode, first), map(self._decode, rest[0]))
            mapping = _MAPPINGS[tag](dict(items))
            if attributes := self._decode(rest[1]):
                vars(mapping).update(attributes)
            return mapping
        makers: dict[str, Callable[..., Any]] = {
            "defaultdict": lambda i, items: defaultdict(_FACTORIES[i], self._decode(items)),
            "deque": lambda items, most: deque(self._decode(items), most),
            "bytes": lambda text: text.encode("latin1"),
            "numpy": self._decode_numpy,
            "number": lambda i: self._copy.tensors[i].item(),
            "weight": lambda i: self._own_weights[i].detach(),
            "tensor": self._decode_tensor,
            "object": self._decode_object,
        }
        return makers[tag](first, *rest)

    def _decode_numpy(self, data: Any, dtype: str, shape: list[int] | None) -> Any:
        # frombuffer refuses object dtypes, so a peer cannot create arbitrary objects here.
        values = np.frombuffer(self._decode(data), dtype)
        return values[0] if shape is None else values.reshape(shape).copy()

    def _decode_tensor(self, i: int, sharding: str | None, is_parameter: bool, grad: bool) -> Any:
        tensor = self._copy.tensors[i].clone()
        if sharding is not None:
            if (like := self._like.get(sharding)) is None:
                raise ValueError(f"it has no DTensor with the shape and sharding {sharding}")
            where = like.device_mesh, like.placements
            tensor = DTensor.from_local(tensor, *where, shape=like.shape, stride=like.stride())
        return torch.nn.Parameter(tensor, grad) if is_parameter else tensor.requires_grad_(grad)

    def _decode_object(self, held: _Object | str) -> Any:
        if isinstance(held, _Object):
            return copy.deepcopy(held.value)
        try:
            return from_bytes(bytes.fromhex(held), self._unpickles)
        except pickle.UnpicklingError as error:
            raise ValueError(
                "theirs needs pickle, and this one does not; return plain data from state_dict(), "
                "or allow its classes with torch.serialization.add_safe_globals"
            ) from error
