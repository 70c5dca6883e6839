# SPDX-License-Identifier: Apache-2.0
"""Owns the C++ optimizer, and replaces it when the shards or the densities change."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import torch

from .._comm.communicator import Communicator
from .._core import (
    ElementType,
    NodeGroup,
    Optimizer,
    ProcessGroup,
    Record,
    Tensor,
    device_problem,
    make_optimizer,
    pinned_bytes,
)
from .._model.matrices import Matrices

# The step of a state that has been validated, and the function that restores it.
Validated = tuple[int, Callable[[], None]]

RESIDUAL_SLACK = 512  # bytes, for its alignment
_ELEMENT_TYPES = {getattr(torch, element.name): element for element in ElementType}
_VIEWS = (
    *("nonfinite", "skipped", "squared_norm", "arguments", "settings", "steps", "divisor"),
    *("first_moment", "second_moment", "weight_residual", "ages", "_residual"),
)


def expect_kernels() -> None:
    """Raises ValueError if the package's kernels cannot run on the current GPU. The package has the
    CUDA runtime of the nvcc that built it, which need not be torch's."""
    if problem := device_problem():
        raise ValueError(
            f"{problem}. Install scape again on this machine, with an nvcc that its driver "
            f"supports (torch uses CUDA {torch.version.cuda}) and "
            "--config-settings=cmake.define.CMAKE_CUDA_ARCHITECTURES=native"
        )


def first_delayed_step(options: Mapping[str, Any]) -> int | None:
    if not options.get("delay"):
        return None
    start = options["delay_start"]
    return int(start if start >= 0 else max(options["ramp_steps"], 0))


class Span(NamedTuple):
    name: str
    length: int
    sparse: bool  # or always sent
    density: float
    matrices: Matrices = Matrices()  # of the whole tensor


class Engine:
    """The C++ optimizer `core`, and tensors over the memory that it shares with Python.

    cpp/optimizer.hpp describes that memory. The moments, the weight residual and the ages are
    those of this rank's pieces, concatenated.

    Attributes:
        buckets: at most so many ranges of the layout are sent one by one; 0 sends all at once.
        boundaries: of the pieces in the layout. Piece j belongs to rank j % P; without the
            engine's buckets each rank has one, its shard.
        has_moved: false while no change of a weight can be pending.
    """

    def __init__(
        self,
        comm: Communicator,
        spans: list[Span],
        dtype: torch.dtype,
        options: dict[str, Any],
        node: NodeGroup | None = None,
    ) -> None:
        """`options` are make_optimizer's, "offload_residual", "residual_dtype" and optionally
        "keep_weight_residual". In a `node`, `spans` are this rank's node part, and gradients and
        weights are the whole tensors."""
        self._node = node
        self._comm, self.spans, self._dtype, self._options = comm, spans, dtype, dict(options)
        self._length = sum(span.length for span in spans)
        self.damping: int = options.get("damping", 0)
        self.buckets: int = self._options.pop("buckets")
        self._residual_dtype: torch.dtype = getattr(torch, self._options.pop("residual_dtype"))
        self._residual_bytes = self._length * self._residual_dtype.itemsize
        size = self._residual_bytes + RESIDUAL_SLACK if self._options.pop("offload_residual") else 0
        if comm.memory.is_cuda and size > 0:  # torch would pin the next power of two
            self._offloaded = pinned_bytes(size)
        else:
            self._offloaded = torch.empty(size, dtype=torch.uint8, device="cpu")
        self.weight_residual_kept = self._options["wire"] != "float32" or dtype != torch.float32
        self.weight_residual_kept |= self._options.pop("keep_weight_residual", False)
        self.has_moved = False
        self._start(boundaries=[])

    def stream(self) -> int:
        memory = self._comm.memory
        return torch.cuda.current_stream(memory.device).cuda_stream if memory.is_cuda else 0

    def add_gradients(self, gradients: Mapping[int, torch.Tensor]) -> None:
        """Needs buckets. The gradients need not have the dtype of the weights."""
        by_dtype: dict[torch.dtype, dict[int, int]] = defaultdict(dict)
        for i, gradient in gradients.items():
            by_dtype[gradient.dtype][i] = gradient.data_ptr()
        for dtype, addresses in by_dtype.items():
            element = _ELEMENT_TYPES[dtype]
            self.core.add_gradients([*addresses], [*addresses.values()], element, self.stream())

    def owned(self, begin: int, end: int) -> list[tuple[slice, slice]]:
        """This rank's runs of a range of the layout: in the state, and counted from `begin`."""
        runs = []
        for (first, last), start in zip(self._pieces, self._starts):
            low, high = max(first, begin), min(last, end)
            if low < high:
                state = slice(start + low - first, start + high - first)
                runs.append((state, slice(low - begin, high - begin)))
        return runs

    def float_state(self) -> dict[str, torch.Tensor]:
        """Views of it, by the names that messages use."""
        return {
            "first moment": self.first_moment,
            "second moment": self.second_moment,
            "master weights": self.weight_residual,
            "error-feedback residual": self._residual,
        }

    def outcome(self) -> torch.Tensor:
        """A copy of the skip flag and the squared norm."""
        return torch.cat([self.nonfinite, self.squared_norm])

    def is_intact(self) -> torch.Tensor:
        """A device flag that is false after a broken seal, which leaves the outcome undefined."""
        return self._comm.at(self.core.intact(self.stream()), 1).view(torch.bool)

    def set_max_norm(self, max_norm: float) -> None:
        """A delayed step in flight keeps its own."""
        if max_norm != self._options["max_norm"]:
            self.core.set_max_norm(max_norm)
            self._options["max_norm"] = max_norm

    def set_spans(self, spans: list[Span]) -> None:
        """Collective. Changes densities or matrices; the state passes through host memory."""
        self.spans = spans
        self.set_ramp_steps(max(self._options["ramp_steps"], 0))

    def set_ramp_steps(self, ramp_steps: int) -> None:
        """The state passes through host memory; all ranks call it."""
        state, steps = self.core.save(self.stream()), self.steps.clone()
        self._options["ramp_steps"] = ramp_steps
        self._adopt(self.boundaries, state)
        self.steps.copy_(steps)

    def restart(self) -> None:
        """Goes back to the state before the first step."""
        self._replace(self.boundaries)
        self.has_moved = False

    @property
    def stages_residual(self) -> bool:
        """Whether a GPU's residual is in host memory."""
        return bool(self._residual.device != self.steps.device)

    def clear_residual(self, elements: slice) -> None:
        if self.stages_residual:  # a step may still be writing it
            torch.cuda.current_stream().synchronize()
        self._residual[elements] = 0

    def can_adopt(self, boundaries: Sequence[int]) -> bool:
        """Whether these cut a vector of this length into as many pieces as the engine has."""
        return len(boundaries) == len(self.boundaries) and boundaries[-1] == self._length

    def read_own(self, state: torch.Tensor) -> Validated:
        """Validates this rank's state and changes nothing. Top-k is per shard, so an exact resume
        has to adopt the saved shards."""
        saved = Record(lambda begin, end: state[begin:end], len(state)).header()
        boundaries = saved["boundaries"]
        if boundaries == self.boundaries or not self.can_adopt(boundaries):
            loaded = self.core.read(state, self.stream())
            return loaded.calls, loaded.restore
        # Validate on the host, because a GPU may have no room for two optimizers.
        host = Communicator(self._comm.group, torch.device("cpu"))
        step = self._make(host, boundaries, residual=0).read(state, 0).calls
        return step, partial(self._adopt, boundaries, state)

    def memory(self) -> dict[str, int]:
        comm, residual = self._comm, self._residual_bytes
        state = self.core.state_bytes
        return {
            "residual": residual,
            "shard": state if self._offloaded.numel() else state - residual,
            "scratch": sum(t.nbytes for t in (comm.memory, comm.extra, *comm.stagings)) - state,
        }

    def _make(self, comm: Communicator, boundaries: Sequence[int], residual: int) -> Optimizer:
        shared = self._options["density"]  # spans without their own compete with each other
        group = ProcessGroup(comm.rank, comm.size, comm.allocate, comm.all_gather, comm.exchange)
        group.allocate_extra = comm.allocate_extra
        return make_optimizer(
            tensors=[
                Tensor(name, length, sparse, None if density == shared else density, *matrices)
                for name, length, sparse, density, matrices in self.spans
            ],
            group=group,
            cuda=comm.memory.is_cuda,
            threads=torch.get_num_threads(),
            boundaries=boundaries,
            master_weights=self.weight_residual_kept,
            type=_ELEMENT_TYPES[self._dtype],
            residual=residual,
            node=self._node if comm is self._comm else None,
            buckets=self.buckets,
            bfloat16_residual=self._residual_dtype == torch.bfloat16,
            **self._options,
        )

    def _start(self, boundaries: Sequence[int]) -> None:
        """Without `boundaries` the shards are balanced."""
        self.weight_residual_kept |= any(span.sparse and span.density < 1 for span in self.spans)
        self.first_delayed_step = first_delayed_step(self._options)
        self.core = self._make(self._comm, boundaries, self._offloaded.data_ptr())

        def view(address: int, count: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
            return self._comm.at(address, count * dtype.itemsize).view(dtype)

        tensors = len(self.spans)
        nonfinite, squared_norm, arguments, settings, steps, divisor, skipped = self.core.memory()
        self.nonfinite = view(nonfinite, 1, torch.float64)
        self.skipped = view(skipped, 1, torch.bool)
        self.squared_norm = view(squared_norm, 1, torch.float64)
        self.arguments = view(arguments, 2 * tensors).view(-1, 2)
        self.settings = view(settings, 4 * tensors).view(-1, 4)
        self.steps = view(steps, tensors, torch.int64)
        self.divisor = view(divisor, 1)

        self.boundaries, residual, first, second, weight_residual, ages = self.core.shard()
        rank, size = self._comm.rank, self._comm.size
        self._pieces = [*zip(self.boundaries[rank:-1:size], self.boundaries[rank + 1 :: size])]
        self._starts = [0, *accumulate(end - begin for begin, end in self._pieces)]
        self.first_moment, self.second_moment = view(*first), view(*second)
        self.weight_residual = view(*weight_residual)
        self.ages = view(ages[0], ages[1], torch.int16)
        if self._offloaded.numel() and self._length:
            start = residual[0] - self._offloaded.data_ptr()
            offloaded = self._offloaded.narrow(0, start, self._residual_bytes)
            self._residual = offloaded.view(self._residual_dtype)
        else:
            self._residual = view(residual[0], residual[1], self._residual_dtype)

    def _replace(self, boundaries: Sequence[int]) -> None:
        self.core.wait_for_masks(self.stream())  # they arrive in the memory that is freed next
        for name in ("core", *_VIEWS):
            delattr(self, name)
        self._start(boundaries)

    def _adopt(self, boundaries: Sequence[int], state: torch.Tensor) -> None:
        self._replace(boundaries)
        self.core.read(state, self.stream()).restore()
