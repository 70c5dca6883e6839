# SPDX-License-Identifier: Apache-2.0
"""Copies a state_dict into a tree and a list of tensors, and back, in the form of _comm/plain.py.

Unless the Decoder is allowed to unpickle, a peer's data can only create that module's types and
those that torch.load accepts with weights_only.
"""

from __future__ import annotations

import copy
import hashlib
import io
import json
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from functools import cached_property
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from ..._frameworks import plain
from ..._torch import internals

Weights = Callable[[], Sequence[torch.Tensor]]

PICKLE_ADVICE = (
    "return plain data from state_dict(), allow its classes with "
    "torch.serialization.add_safe_globals, or give Membership allow_pickle=True"
)


def _on_own_device(storage: Any, location: str) -> Any:
    return storage.cuda() if location.startswith("cuda") else storage


def _unpickle(data: bytes | bytearray) -> Any:
    return torch.load(io.BytesIO(data), _on_own_device, weights_only=False)


def needs_pickle(value: object) -> bool:
    data = plain.save_tensors(value)
    try:
        plain.load_tensors(data, _on_own_device)
    except ValueError:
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
            self.value = _unpickle(plain.save_tensors(value))

    def as_text(self) -> str:
        return plain.save_tensors(self.value).hex()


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
        return torch.frombuffer(plain.save_tensors((self._text, self.tensors)), dtype=torch.uint8)

    @staticmethod
    def unpack(data: torch.Tensor) -> Copy:
        """Raises ValueError if `data` is malformed."""
        return Copy(*plain.unpack(data.numpy(), _on_own_device))


class Encoder(plain.Encoder):
    """Encodes one state_dict as a tree, without synchronizing with the GPU.

    Attributes:
        objects: the state_dict's values whose types have no tag, and which may need pickle.
        sharded: the state_dict's DTensors.
    """

    def __init__(self, state: object, weights: Weights, numbers: Collection[int]) -> None:
        """The tensors that `weights` returns are encoded by their index instead of being copied.
        `numbers` has the id() of each scalar tensor that is to be decoded as a Python number."""
        super().__init__()
        self._get_weights, self._numbers = weights, numbers
        self.objects: list[_Object] = []
        self.sharded: list[DTensor] = []
        self._tree = self.encode(state)

    def copy(self, spare: Copy | None) -> Copy:
        """Copies the state's tensors. It reuses and overwrites those of the old copy `spare`."""
        free, batches = defaultdict(list), defaultdict(list)
        for tensor in reversed(spare.tensors) if spare else ():
            free[_kind(tensor)].append(tensor)
        with torch.inference_mode(False), torch.no_grad():
            copies = [(free[_kind(t)] or [t.new_empty(t.shape)]).pop() for t in self.tensors]
            for to, tensor in zip(copies, self.tensors):
                batches[to.dtype, to.device].append((to, tensor))
            for batch in batches.values():
                internals.foreach_copy_(*zip(*batch))
        return Copy(self._tree, copies)

    @cached_property
    def _weight_at(self) -> dict[object, int]:
        return {_address_of(weight): i for i, weight in enumerate(self._get_weights())}

    def _encode_other(self, value: Any) -> Any:
        if type(value) is DTensor or _is_dense(value):
            return self._encode_tensor(value)
        self.objects.append(_Object(value))
        return ["object", self.objects[-1]]

    def _encode_tensor(self, tensor: torch.Tensor) -> list[Any]:
        if id(tensor) in self._numbers:
            self.tensors.append(tensor)
            return ["number", len(self.tensors) - 1]
        if (weight := self._weight_at.get(_address_of(tensor))) is not None:
            return ["weight", weight]
        sharding, is_parameter = None, isinstance(tensor, torch.nn.Parameter)
        if isinstance(tensor, DTensor):
            self.sharded.append(tensor)
            sharding = _sharding_of(tensor)
        self.tensors.append(internals.local_tensor(tensor) if sharding else tensor)
        return ["copy", len(self.tensors) - 1, sharding, is_parameter, tensor.requires_grad]


class Decoder(plain.Decoder):
    """Rebuilds a state_dict from a Copy. The result shares no memory with the Copy."""

    def __init__(
        self, of: Copy, weights: Sequence[torch.Tensor], sharded: Sequence[DTensor], unpickles: bool
    ) -> None:
        """Each decoded DTensor takes its device mesh from a tensor in `weights` or `sharded` that
        has the same shape and sharding."""
        super().__init__(of.tensors)
        self._tree, self._own_weights, self._unpickles = of.tree, weights, unpickles
        self._like = {_sharding_of(t): t for t in (*weights, *sharded) if isinstance(t, DTensor)}

    def state_dict(self) -> Any:
        return self.decode(self._tree)

    def decode_number(self, i: int) -> Any:
        return self._tensors[i].item()

    def decode_weight(self, i: int) -> Any:
        return self._own_weights[i].detach()

    def decode_copy(self, i: int, sharding: str | None, is_parameter: bool, grad: bool) -> Any:
        tensor = self._tensors[i].clone()
        if sharding is not None:
            if (like := self._like.get(sharding)) is None:
                raise ValueError(f"it has no DTensor with the shape and sharding {sharding}")
            where = like.device_mesh, like.placements
            tensor = DTensor.from_local(tensor, *where, shape=like.shape, stride=like.stride())
        return torch.nn.Parameter(tensor, grad) if is_parameter else tensor.requires_grad_(grad)

    def decode_object(self, held: _Object | str) -> Any:
        if isinstance(held, _Object):
            return copy.deepcopy(held.value)
        data = bytes.fromhex(held)
        if self._unpickles:
            return _unpickle(data)
        try:
            return plain.load_tensors(data, _on_own_device)
        except ValueError as error:
            raise ValueError(f"theirs needs pickle; {PICKLE_ADVICE}") from error
