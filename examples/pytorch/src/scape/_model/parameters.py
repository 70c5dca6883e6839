# SPDX-License-Identifier: Apache-2.0
"""The parameters that an optimizer trains."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Container, Iterable, Iterator

import torch
import torch.distributed as dist

from .._comm.topology import Ranks, ranks_of
from .._torch.internals import plain_name
from .matrices import Layer, Matrices, layers_of, matrices_of
from .parallel import describe, is_distributed, mesh_groups
from .storage import absence, expect_present

DTYPES = (torch.float32, torch.bfloat16, torch.float16)


def local(tensor: torch.Tensor) -> torch.Tensor:
    """This rank's part of a DTensor."""
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


@dataclass(eq=False)
class Parameter:
    name: str
    tensor: torch.Tensor
    group: int  # in param_groups
    listed: bool = True  # until it is removed from there
    shared: bool = False  # another tensor has the same memory
    # If all parameters are rank-local, one unlisted element stands in for the synced ones.
    is_stand_in: bool = False
    split: list[dist.ProcessGroup] = field(default_factory=list)  # of a plain tensor
    tied: dist.ProcessGroup | None = None  # the stages that have a copy
    gradient_name: str = "grad"  # a trainer may accumulate in a buffer of its own
    hides_gradient: bool = False
    form: torch.Tensor | None = None  # what packed() was when the state began, if that counts
    layer: Layer = Layer.UNKNOWN
    is_constrained: bool = False  # The script keeps masking or clamping it, so it is not damped.
    muon_shape: tuple[int, ...] = ()  # If this rank's Muon trains it, see hidden.matrix_shape().

    @property
    def takes_updates(self) -> bool:
        return self.layer is Layer.HIDDEN

    @property
    def length(self) -> int:
        return local(self.tensor).numel()

    def packed(self) -> torch.Tensor:
        """As the engine takes it: without gaps. It has no memory."""
        like = local(self.tensor) if self.form is None else self.form
        return torch.empty_like(like, device="meta")

    def matrices(self) -> Matrices:
        """A tied parameter ignores its layer, so that all stages damp their copies alike."""
        return matrices_of(self.packed(), self.layer if self.tied is None else Layer.UNKNOWN)

    @property
    def saved_name(self) -> str:
        """The state has the order of the memory, so another one is another parameter."""
        like = self.packed()
        return self.name if like.is_contiguous() else f"{self.name}, strides {like.stride()}"

    def split_over(self) -> list[dist.ProcessGroup]:
        """The groups whose ranks have a part each, in the same order on all ranks."""
        return self.split or mesh_groups(self.tensor, replicated=False)

    def split_ranks(self) -> tuple[Ranks, ...]:
        return tuple(map(ranks_of, self.split_over()))

    def describe(self) -> str:
        """Which elements of which tensor this rank has."""
        parts = (f", part {dist.get_rank(group)} of {group.size()}" for group in self.split)
        return describe(self.tensor) + "".join(parts)

    def gradient(self) -> torch.Tensor | None:
        try:
            return None if self.hides_gradient else getattr(self.tensor, self.gradient_name)
        except AttributeError:
            raise RuntimeError(
                f"scape: parameter '{self.name}' has no {self.gradient_name}; the trainer's "
                "wrapper, which sets it, does not know this tensor"
            ) from None


@contextmanager
def hidden_gradients(parameters: list[Parameter]) -> Iterator[None]:
    """A trainer's own buffer cannot be set to None."""
    for p in parameters:
        p.hides_gradient = True
    try:
        yield
    finally:
        for p in parameters:
            p.hides_gradient = False


def named_entries(
    param_groups: list[dict[str, Any]], model: torch.nn.Module | None
) -> Iterator[tuple[str, torch.Tensor, int]]:
    """Yields the name, the tensor and the group's index for each entry of the groups."""
    named = [] if model is None else model.named_parameters()
    names = {p: name for name, p in named}
    for g, group in enumerate(param_groups):
        for i, p in enumerate(group["params"]):
            name = group["param_names"][i] if "param_names" in group else names.get(p, f"{g}.{i}")
            yield plain_name(name), p, g


def trained(
    param_groups: list[dict[str, Any]],
    model: torch.nn.Module | None,
    chosen: Container[torch.Tensor] | None = None,
) -> list[Parameter]:
    """The `chosen` parameters, or else those that need a gradient; raises ValueError if one cannot
    be trained."""
    layers = layers_of(model)
    found: list[Parameter] = []
    for name, p, g in named_entries(param_groups, model):
        if not (p.requires_grad if chosen is None else p in chosen):
            continue
        if p.dtype not in DTYPES:
            raise ValueError(
                f"parameter '{name}' is {p.dtype}, expected float32, bfloat16 or float16"
            )
        first = found[0] if found else Parameter(name, p, g)
        if p.device != first.tensor.device:
            raise ValueError(
                f"parameter '{name}' is on {p.device} and '{first.name}' on "
                f"{first.tensor.device}; put the whole model on one device"
            )
        if p.device.type not in ("cpu", "cuda"):
            raise ValueError(f"parameter '{name}' is on {p.device}, expected a CPU or a GPU")
        if p.is_cuda and p.get_device() != torch.cuda.current_device():
            # At once: ranks that share a device cannot tell each other with NCCL.
            raise RuntimeError(
                f"scape: parameter '{name}' is on {p.device}, which is not the current device; "
                "call torch.cuda.set_device first"
            )
        if any(placement.is_partial() for placement in getattr(p, "placements", ())):
            raise ValueError(f"parameter '{name}' is a partial sum; replicate or shard it")
        expect_present(p, f"parameter '{name}'", ValueError)
        found.append(Parameter(name, p, g, layer=layers.get(p, Layer.UNKNOWN)))
    if not found:
        raise ValueError("no parameter needs a gradient")
    return found


def separate(
    entries: list[Parameter], rank_local: set[torch.Tensor]
) -> tuple[list[Parameter], list[Parameter]]:
    """Returns the synced and the rank-local ones of trained()'s `entries`, each tensor once."""
    first: dict[torch.Tensor, Parameter] = {}
    for p in entries:
        first.setdefault(p.tensor, p)
    own = [p for p in first.values() if p.tensor in rank_local]
    for p in own:
        if is_distributed(p.tensor):
            raise ValueError(
                f"parameter '{p.name}' is rank-local and a DTensor; give it an optimizer whose "
                "process_group is its replicas, or this rank alone"
            )
    synced = [p for p in first.values() if p.tensor not in rank_local]
    if not synced:  # Without an engine, nothing would carry the step's norm and skip flag.
        zero = own[0].tensor.new_zeros(1).requires_grad_()
        synced = [Parameter("placeholder", zero, 0, listed=False, is_stand_in=True)]
    return synced, own


def in_forward_order(parameters: list[Parameter], model: torch.nn.Module | None) -> list[Parameter]:
    """A guess at the order in which the forward pass uses them. One that is placed too late holds
    back all buckets before it, so those whose place is unknown come first, after the tied ones,
    whose gradients are complete only at the step."""
    order = [*parameters]
    if model is not None:
        places = {tensor: k for k, tensor in enumerate(model.parameters())}
        order.sort(key=lambda p: places.get(p.tensor, -1))
    elif len({p.group for p in order}) > 1:  # biases and norms tend to have a group of their own
        order.sort(key=lambda p: p.tensor.dim() > 1)
    return sorted(order, key=lambda p: p.tied is None)


def mark_shared(parameters: list[Parameter], others: Iterable[torch.Tensor]) -> None:
    """Finds the parameters whose memory overlaps that of another one, or of one of the `others`."""
    extents = []
    for p, tensor in [*((p, p.tensor) for p in parameters), *((None, t) for t in others)]:
        tensor = local(tensor)
        if tensor.layout == torch.strided and tensor.numel() and not absence(tensor):
            last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride()))
            begin = tensor.data_ptr()
            extents.append((begin, begin + (last + 1) * tensor.element_size(), p))
    reach, furthest = 0, None
    for begin, end, p in sorted(extents, key=lambda extent: extent[:2]):
        for overlapping in (p, furthest) if begin < reach else ():
            if overlapping is not None:
                overlapping.shared = True
        if end > reach:
            reach, furthest = end, p
