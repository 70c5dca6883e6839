# SPDX-License-Identifier: Apache-2.0
"""Owns the C++ optimizer, and replaces it when the shards or the densities change."""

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

RESIDUAL_SLACK = 512  # Extra bytes that allow an offloaded residual to be aligned.
_ELEMENT_TYPES = {getattr(torch, element.name): element for element in ElementType}
_VIEWS = (
    *("nonfinite", "skipped", "squares", "squared_norm", "arguments", "settings", "steps"),
    *("divisor", "first_moment", "second_moment", "weight_residual", "ages", "_residual"),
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
    sparse: bool  # If false, every step sends the whole tensor.
    density: float
    matrices: Matrices = Matrices()  # How damping views the whole tensor as matrices.
    takes_updates: bool = False


class Engine:
    """The C++ optimizer `core`, and tensors over the memory that it shares with Python.

    cpp/optimizer.hpp describes that memory. The moments, the weight residual and the ages are
    those of this rank's pieces, concatenated.

    Attributes:
        buckets: the maximum number of ranges that are sent separately; 0 sends all at once.
        boundaries: the offsets that cut the flat vector into pieces. With P ranks, rank j % P owns
            piece j. Without buckets, each rank has one piece, which is its shard.
        squares: three squared norms of the last step: of the mean that was sent, which
            `squared_norm` views too, and the least and the most that the dense mean gradient can
            have, given the ranks' own norms before clipping.
        has_moved: false as long as no weight update can be pending in error feedback.
    """

    _shares: list[int]
    _spare: torch.Tensor  # Here this rank estimates the damping bases of ranks with small shares.

    def __init__(
        self,
        comm: Communicator,
        spans: list[Span],
        dtype: torch.dtype,
        options: dict[str, Any],
        node: NodeGroup | None,
    ) -> None:
        """`options` holds the arguments of make_optimizer, plus "offload_residual",
        "residual_dtype" and optionally "keep_weight_residual". With hierarchical sync (`node`),
        `spans` describe only this rank's slices, but gradients and weights are passed whole."""
        self._node = node
        self._comm, self.spans, self._dtype, self._options = comm, spans, dtype, dict(options)
        self._length = sum(span.length for span in spans)
        self.damping: int = options.get("damping", 0)
        self.buckets: int = self._options.pop("buckets")
        self._residual_dtype: torch.dtype = getattr(torch, self._options.pop("residual_dtype"))
        self._residual_bytes = self._length * self._residual_dtype.itemsize
        size = self._residual_bytes + RESIDUAL_SLACK if self._options.pop("offload_residual") else 0
        # Avoid torch's pinned allocator, which rounds the size up to a power of two.
        if comm.memory.is_cuda and size > 0:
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
        """Adds gradients, keyed by tensor index, to the error-feedback residual. The engine must
        have buckets. The gradients' dtype may differ from that of the weights."""
        by_dtype: dict[torch.dtype, dict[int, int]] = defaultdict(dict)
        for i, gradient in gradients.items():
            by_dtype[gradient.dtype][i] = gradient.data_ptr()
        for dtype, addresses in by_dtype.items():
            element = _ELEMENT_TYPES[dtype]
            self.core.add_gradients([*addresses], [*addresses.values()], element, self.stream())

    def owned(self, begin: int, end: int) -> list[tuple[slice, slice]]:
        """Returns the parts of the flat range [begin, end) that this rank owns. Each is a pair of
        slices: one into this rank's sharded state, and one relative to `begin`."""
        runs = []
        for (first, last), start in zip(self._pieces, self._starts):
            low, high = max(first, begin), min(last, end)
            if low < high:
                state = slice(start + low - first, start + high - first)
                runs.append((state, slice(low - begin, high - begin)))
        return runs

    def float_state(self) -> dict[str, torch.Tensor]:
        """Returns views of the floating-point state, keyed by the names used in error messages."""
        return {
            "first moment": self.first_moment,
            "second moment": self.second_moment,
            "master weights": self.weight_residual,
            "error-feedback residual": self._residual,
        }

    def outcome(self) -> torch.Tensor:
        """A copy of the skip flag and of reported_square()."""
        return torch.cat([self.nonfinite, self.reported_square()])

    def reported_square(self) -> torch.Tensor:
        """Estimates the squared norm of the dense mean gradient; 0 if the step measured none.

        What was sent lacks a spike that the ranks have clipped, and includes earlier gradients from
        the residual. The ranks' own norms bound both errors.
        """
        sent, least, most = self.squares.split(1)
        return sent.clamp(least, most) * sent.sign()

    def report_as_sent(self) -> None:
        """Makes reported_square() the squared norm of what this step has sent."""
        self.squares[1:] = self.squared_norm

    def link_times(self) -> torch.Tensor:
        """Returns the previous step's transfer and compute time, on which the replicas agree. Call
        it between the step's decision to skip and its update."""
        return self._comm.at(self.core.link_times(self.stream()), 16).view(torch.float64)

    def is_intact(self) -> torch.Tensor:
        """Returns a device flag that is false once a message has failed its checksum. The skip flag
        and the norm are then undefined."""
        return self._comm.at(self.core.intact(self.stream()), 1).view(torch.bool)

    @property
    def quantizes(self) -> bool:
        return bool(self._options["wire"] != "float32")

    @property
    def measures_norm(self) -> bool:
        return bool(self._options["max_norm"])

    def set_max_norm(self, max_norm: float) -> None:
        """Sets the clipping threshold. A delayed step in flight keeps the old threshold."""
        if max_norm != self._options["max_norm"]:
            self.core.set_max_norm(max_norm)
            self._options["max_norm"] = max_norm

    def set_shares(self, shares: list[int]) -> None:
        """Sets step_arguments::shares. Call it while the step has no gradients."""
        if shares == self._shares:
            return
        if shares and not self._spare.numel():
            self._spare = self._spare.new_zeros(self.core.spare_bytes)
        self.core.set_shares(shares, self._spare.data_ptr(), self.stream())
        self._shares = shares

    def set_spans(self, spans: list[Span]) -> None:
        """Collective. Rebuilds the C++ optimizer with other densities or damped matrices. The state
        is carried over through host memory."""
        self.spans = spans
        self.set_ramp_steps(max(self._options["ramp_steps"], 0))

    def set_ramp_steps(self, ramp_steps: int) -> None:
        """Collective. Rebuilds the C++ optimizer with this length of the sparsity warm-up. The
        state is carried over through host memory."""
        state, steps = self.core.save(self.stream()), self.steps.clone()
        self._options["ramp_steps"] = ramp_steps
        self._adopt(self.boundaries, state)
        self.steps.copy_(steps)

    def restart(self) -> None:
        """Goes back to the state before the first step."""
        self._replace(self.boundaries)
        self.has_moved = False

    def clear_residual(self, elements: slice) -> None:
        # A step on the GPU may still be writing a residual that is offloaded to host memory.
        if self._residual.device != self.steps.device:
            torch.cuda.current_stream().synchronize()
        self._residual[elements] = 0

    def can_adopt(self, boundaries: Sequence[int]) -> bool:
        """Returns whether `boundaries` match this engine's vector length and number of pieces."""
        return len(boundaries) == len(self.boundaries) and boundaries[-1] == self._length

    def read_own(self, state: torch.Tensor) -> Validated:
        """Validates this rank's saved state without loading it. The returned function also restores
        the saved shard boundaries, which an exact resume needs because the top-k is per shard."""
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
        state, memory = self.core.state_bytes, (comm.memory, comm.extra, self._spare)
        return {
            **({"pinned": comm.via_host.pinned_bytes} if comm.via_host else {}),
            "residual": residual,
            "shard": state if self._offloaded.numel() else state - residual,
            "scratch": sum(t.nbytes for t in (*memory, *comm.stagings)) - state,
        }

    def _make(self, comm: Communicator, boundaries: Sequence[int], residual: int) -> Optimizer:
        # Tensors with the optimizer's default density compete in one shared top-k.
        shared = self._options["density"]
        group = ProcessGroup(comm.rank, comm.size, comm.allocate, comm.all_gather, comm.exchange)
        group.allocate_extra = comm.allocate_extra
        return make_optimizer(
            tensors=[
                Tensor(name, n, sparse, None if density == shared else density, *matrices, updates)
                for name, n, sparse, density, matrices, updates in self.spans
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
        """Makes the C++ optimizer and its views. Empty `boundaries` give balanced shards."""
        self.weight_residual_kept |= any(span.sparse and span.density < 1 for span in self.spans)
        is_dense = all(span.density == 1 for span in self.spans)
        self.is_lossless = is_dense and self._options["wire"] == "float32"
        self.first_delayed_step = first_delayed_step(self._options)
        self.core = self._make(self._comm, boundaries, self._offloaded.data_ptr())
        self._spare, self._shares = self._comm.memory.new_empty(0), []
        if self._comm.via_host is not None:
            self._comm.via_host.reserve(self.core.pinned_bytes)

        def view(address: int, count: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
            return self._comm.at(address, count * dtype.itemsize).view(dtype)

        tensors = len(self.spans)
        nonfinite, squared_norm, arguments, settings, steps, divisor, skipped = self.core.memory()
        self.nonfinite = view(nonfinite, 1, torch.float64)
        self.skipped = view(skipped, 1, torch.bool)
        self.squares = view(squared_norm, 3, torch.float64)
        self.squared_norm = self.squares[:1]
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
        # The next masks are being received into the memory that is about to be freed.
        self.core.wait_for_masks(self.stream())
        for name in ("core", *_VIEWS):
            delattr(self, name)
        self._start(boundaries)

    def _adopt(self, boundaries: Sequence[int], state: torch.Tensor) -> None:
        self._replace(boundaries)
        self.core.read(state, self.stream()).restore()
