# SPDX-License-Identifier: Apache-2.0
"""One rank's trainer, for each of scape's interfaces and for the peer.

All train the same model: layers of a square matrix and its bias, with a fixed random gradient per
rank. No step computes a forward or backward pass, and all clip the gradient's norm.
"""

from __future__ import annotations

import ctypes
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file
from scape import export
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.nn.parallel import DistributedDataParallel

RAMP_STEPS, RATE = 0, 1e-3


@dataclass(frozen=True)
class Job:
    """`addresses` are two free ones of rank 0, and `libraries` is the folder of CMake's modules."""

    ranks: int
    layers: int
    width: int
    addresses: tuple[str, str]
    folder: Path
    libraries: Path

    @property
    def parameters(self) -> int:
        return self.layers * self.width * (self.width + 1)


class Trainer(Protocol):
    """The methods are collective. PyTorch's trainers also have `snapshot` and `export`."""

    def start(self) -> None:
        """Connects the ranks, and makes the optimizer."""

    def step(self) -> None: ...

    def deliver(self) -> None:
        """Waits for all work of the steps so far."""

    def save(self) -> None:
        """Returns once the files are on the disk. It completes a `snapshot`, if there is one."""

    def load(self) -> None: ...

    def regroup(self) -> None:
        """The last rank leaves, and the others connect anew."""

    def close(self) -> None: ...


def _random(job: Job, rank: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns the common weights and this rank's gradient."""
    seeds = (torch.Generator().manual_seed(seed) for seed in (0, rank + 1))
    weights, gradient = (torch.rand(job.parameters, generator=seed).sub_(0.5) for seed in seeds)
    return weights, gradient


class _NativeJob(ctypes.Structure):
    """The struct trainer_job of trainer.h."""

    _fields_ = (
        *((name, ctypes.c_int) for name in ("rank", "ranks")),
        *((name, ctypes.c_int64) for name in ("layers", "width", "ramp_steps")),
        *((name, ctypes.c_void_p) for name in ("weights", "gradient")),
    )


class Native:
    """Calls trainer.cpp or trainer.c."""

    def __init__(self, language: str, job: Job, rank: int) -> None:
        self._library = ctypes.CDLL(str(job.libraries / f"libfeatures_{language}.so"))
        self._tensors = _random(job, rank)
        pointers = (tensor.data_ptr() for tensor in self._tensors)
        native = _NativeJob(rank, job.ranks, job.layers, job.width, RAMP_STEPS, *pointers)
        first, second = (address.encode() for address in job.addresses)
        self.start = partial(self._call, "start", ctypes.byref(native), first)
        self.step, self.deliver = partial(self._call, "step"), partial(self._call, "deliver")
        self.save = partial(self._call, "save", bytes(job.folder / "saved"))
        self.load = partial(self._call, "load", bytes(job.folder / "saved"))
        self.regroup = partial(self._call, "regroup", second)
        self.close = partial(self._call, "close")

    def _call(self, name: str, *arguments: object) -> None:
        function = getattr(self._library, f"trainer_{name}")
        function.restype = ctypes.c_char_p
        if error := function(*arguments):
            raise RuntimeError(error.decode())


class _GivenGradients(torch.autograd.Function):  # type: ignore[misc]
    @staticmethod
    def forward(ctx: Any, gradients: list[torch.Tensor], *_: torch.Tensor) -> torch.Tensor:
        ctx.gradients = gradients
        return torch.zeros(())

    @staticmethod
    def backward(ctx: Any, _: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        return None, *(gradient.clone() for gradient in ctx.gradients)


class Model(torch.nn.Module):  # type: ignore[misc]
    def __init__(self, job: Job, rank: int) -> None:
        super().__init__()
        width = job.width
        self.layers = torch.nn.ModuleList(torch.nn.Linear(width, width) for _ in range(job.layers))
        self._listed = [*self.parameters()]
        sizes = [p.numel() for p in self._listed]
        weights, gradients = (flat.split(sizes) for flat in _random(job, rank))
        self._gradients = [each.view_as(p) for each, p in zip(gradients, self._listed)]
        for p, values in zip(self._listed, weights):
            p.detach().copy_(values.view_as(p))

    def forward(self) -> torch.Tensor:
        return _GivenGradients.apply(self._gradients, *self._listed)


class _TorchTrainer:
    def __init__(self, job: Job, rank: int) -> None:
        self._job, self._rank, self._model = job, rank, Model(job, rank)
        self._saved, self._exported = job.folder / "saved", job.folder / "model.safetensors"
        self._leaves = rank == job.ranks - 1

    def _connect(self) -> None:
        store = (self._job.folder / "store").as_uri()
        dist.init_process_group("gloo", store, rank=self._rank, world_size=self._job.ranks)

    def close(self) -> None:
        dist.destroy_process_group()


class Sparse(_TorchTrainer):
    """SparseAdamW and scape.Checkpoints."""

    def start(self) -> None:
        self._connect()
        self._optimizer = scape.SparseAdamW(
            self._model.parameters(),
            RATE,
            recipe="recommended",
            model=self._model,
            ramp_steps=RAMP_STEPS,
            max_grad_norm=1.0,
        )
        state = {"model": self._model, "optimizer": self._optimizer}
        self._checkpoints = scape.Checkpoints(self._saved, state)

    def step(self) -> None:
        self._model().backward()
        self._optimizer.step()
        self._optimizer.zero_grad()

    def deliver(self) -> None:
        self._optimizer.deliver()

    def snapshot(self) -> None:
        self._checkpoints.save(1)

    def save(self) -> None:
        self._checkpoints.wait()

    def load(self) -> None:
        if self._checkpoints.load() != 1:
            raise RuntimeError("the folder has no checkpoint")

    def export(self) -> None:
        if self._rank == 0:
            export.main([str(self._saved), str(self._exported)])

    def regroup(self) -> None:
        self._optimizer.regroup(dist.new_group(), leave=self._leaves)


class Dense(_TorchTrainer):
    """DDP, fused AdamW and DCP. All ranks have the whole state, so a regroup only wraps anew."""

    def _wrap(self, group: dist.ProcessGroup | None) -> None:
        self._wrapped = DistributedDataParallel(self._model, process_group=group)

    def _state(self) -> dict[str, Any]:
        return dict(zip(("model", "optimizer"), get_state_dict(self._model, self._optimizer)))

    def start(self) -> None:
        self._connect()
        self._wrap(None)
        self._optimizer = torch.optim.AdamW(self._model.parameters(), RATE, fused=True)

    def step(self) -> None:
        self._wrapped().backward()
        torch.nn.utils.clip_grad_norm_(self._model.parameters(), 1.0, foreach=True)
        self._optimizer.step()
        self._optimizer.zero_grad()

    def deliver(self) -> None:
        """A step leaves no work behind."""

    def snapshot(self) -> None:
        self._saving = dcp.async_save(self._state(), checkpoint_id=self._saved)

    def save(self) -> None:
        self._saving.result()

    def load(self) -> None:
        dcp.load(state := self._state(), checkpoint_id=self._saved)
        model, optimizer = state["model"], state["optimizer"]
        set_state_dict(
            self._model, self._optimizer, model_state_dict=model, optim_state_dict=optimizer
        )

    def export(self) -> None:
        if self._rank == 0:
            weights = {k: torch.empty_like(v) for k, v in self._model.state_dict().items()}
            dcp.load({"model": weights}, checkpoint_id=self._saved, no_dist=True)
            save_file(weights, self._exported)

    def regroup(self) -> None:
        del self._wrapped
        group = dist.new_group([*range(self._job.ranks - 1)])
        if not self._leaves:
            self._wrap(group)
