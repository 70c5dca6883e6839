# SPDX-License-Identifier: Apache-2.0
"""Compares the memory that training needs on each rank with the memory that is free."""

import math
import re
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple, NoReturn, cast

import torch

from .._core import ElementType, ProcessGroup, Tensor, make_optimizer, warm_up_allowance
from .._engine.node_part import NodePart
from .._engine.parameter_set import DEFAULT_BUCKETS, LEAST_BUCKET_LENGTH
from .._model.tensor_table import TensorTable
from .job import Job
from .prediction import DDP_BYTES, Format

# A typical transformer's width is 128 times its depth, and a layer has 12 * width^2 parameters.
WIDTH_PER_LAYER, SQUARES_PER_LAYER = 128, 12
LIVE_GRADIENTS = 2 / 32  # the fraction of the gradients in memory at once with overlap_backward
DENSE_MESSAGE_BYTES = 1  # Per parameter. A recipe's warm-up allocates them, within an allowance.
CGROUP_LIMITS = "/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"


class Residual(NamedTuple):
    """How the error-feedback residual is stored: its dtype, and whether it is in host memory. It
    `takes_gradients` during the backward pass with overlap_backward."""

    dtype: torch.dtype = torch.float32
    is_offloaded: bool = False
    takes_gradients: bool = True

    def arguments(self) -> str:
        overlap = ["overlap_backward=True"] * self.takes_gradients
        narrow = ['residual_dtype="bfloat16"'] * (self.dtype == torch.bfloat16)
        return ", ".join(overlap + narrow + ["offload_residual=True"] * self.is_offloaded)


# The ways to store the residual, in order of preference. Later ones need less device memory.
RESIDUALS = (
    Residual(takes_gradients=False),
    Residual(),
    Residual(torch.bfloat16),
    Residual(torch.bfloat16, is_offloaded=True),
)


class Need(NamedTuple):
    """The memory that a rank needs, in bytes. `model` counts weights, gradients and activations."""

    model: float
    optimizer: float
    offloaded: float = 0


class Budget(NamedTuple):
    """The free memory, and what scape and DDP would need. `device` and `host` are the free bytes,
    as a minimum over the ranks.
    """

    device: float
    host: float
    sparse: dict[Residual, Need]
    ddp: Need

    def fits(self, need: Need) -> bool:
        return need.model + need.optimizer <= self.device and need.offloaded <= self.host

    def choice(self) -> Residual | None:
        return next((each for each, need in self.sparse.items() if self.fits(need)), None)


class _AllocationError(Exception):
    """Aborts the C++ optimizer's constructor when it allocates, and carries the requested size."""


def _refuse(*request: object) -> NoReturn:
    raise _AllocationError(*request)


def matrices(parameters: int) -> tuple[int, list[int]]:
    """Returns the width and the matrices' element counts for a typical transformer of this size."""
    width = (parameters * WIDTH_PER_LAYER / SQUARES_PER_LAYER) ** (1 / 3)
    columns = 16 * round(width / 16)
    count = max(parameters // columns**2, 1)
    return columns, [columns * round(parameters / count / columns)] * count


def optimizer_bytes(job: Job, parameters: int, sent: Format, residual: Residual) -> float:
    """Asks the core what it would allocate on this rank's device, with a delay.
    The result is infinite if a shard would be longer than the core allows."""
    (columns, lengths), node = matrices(parameters), None
    buckets = min(max(sum(lengths) // LEAST_BUCKET_LENGTH, 1), DEFAULT_BUCKETS)
    buckets *= residual.takes_gradients
    try:
        if job.ranks_per_node > 1:
            entries = [SimpleNamespace(length=length, gradient_name="grad") for length in lengths]
            table = SimpleNamespace(parameters=entries, dtype=job.dtype, device=job.device)
            node = NodePart(job.within, cast(TensorTable, table), buckets, has_copies=False)
            lengths = [own.stop - own.start for own in node.slices]
        make_optimizer(
            rule="adamw",
            tensors=[Tensor(str(i), n, True, None, columns) for i, n in enumerate(lengths)],
            group=ProcessGroup(job.between.rank, job.between.size, _refuse, _refuse, _refuse),
            ramp_steps=0,
            beta1=0.9,
            beta2=0.95,
            epsilon=1e-8,
            max_norm=1.0,
            cuda=job.device.type == "cuda",
            threads=1,
            boundaries=[],
            lag=1,
            master_weights=True,
            type=ElementType[str(job.dtype).removeprefix("torch.")],
            # A dummy address for an offloaded residual. The constructor is aborted before it is
            # used.
            residual=int(residual.is_offloaded),
            buckets=buckets,
            bfloat16_residual=residual.dtype == torch.bfloat16,
            node=node.core if node else None,
            delay=1,
            **sent._asdict(),
        )
    except _AllocationError as request:
        return int(request.args[0]) + (node.scratch_bytes if node else 0)
    except RuntimeError as error:
        if "longest shard" in str(error):
            return math.inf
        raise
    raise AssertionError("the optimizer has allocated nothing")


def warm_up_bytes(parameters: float) -> float:
    """Estimates the further memory that a rank holds until the sparsity warm-up has ended."""
    allowance: int = warm_up_allowance(int(parameters))
    return min(DENSE_MESSAGE_BYTES * parameters, allowance)


def free_on_host() -> int:
    (kibibytes,) = re.findall(r"MemAvailable: *(\d+)", Path("/proc/meminfo").read_text())
    limits = [1024 * int(kibibytes)]
    for path in CGROUP_LIMITS:
        with suppress(OSError, ValueError):  # The container has no limit.
            limits.append(int(Path(path).read_text()))
    return min(limits)


def budget(job: Job, parameters: int, activations: int, sent: Format, ranks_on_host: int) -> Budget:
    """Collective. Measures the free memory, and computes what scape and DDP would need."""
    device = host = free_on_host() / ranks_on_host
    if on_gpu := job.device.type == "cuda":
        device = torch.cuda.mem_get_info(job.device)[0] + torch.cuda.memory_reserved(job.device)
    residuals = [each for each in RESIDUALS if on_gpu or not each.is_offloaded]
    own = [optimizer_bytes(job, parameters, sent, each) for each in residuals]
    minus_device, minus_host, *sizes = job.largest([-device, -host, *own])
    weights, part = parameters * job.dtype.itemsize, parameters / job.ranks_per_node
    model = weights + activations
    if job.ranks_per_node > 1:
        # Micro-batches add up in the node's sums. Without any, all gradients may wait instead.
        model += parameters * (2 if job.dtype == torch.bfloat16 else 4)
    sparse = {
        each: Need(
            model + weights * (LIVE_GRADIENTS if each.takes_gradients else 1),
            size + warm_up_bytes(part),
            each.is_offloaded * each.dtype.itemsize * part,
        )
        for each, size in zip(residuals, sizes)
    }
    hook = DDP_BYTES * parameters * (job.dtype != torch.bfloat16)
    ddp = Need(2 * weights + activations, 2 * weights + hook)
    return Budget(-minus_device, -minus_host, sparse, ddp)
