# SPDX-License-Identifier: Apache-2.0
"""The arguments of `scape.compare`, as its ranks receive them."""

import re
from collections.abc import Callable, Iterable, Mapping, Sized
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from ..muon import SparseMuon
from ..optimizer import SparseAdamW, SparseOptimizer

# scape trains first, so that an invalid option is refused before any time is spent.
METHODS = "scape", "DDP"


@dataclass(frozen=True)
class Job:
    """`scape.compare` documents the fields. Invalid ones raise TypeError or ValueError."""

    model: Callable[[], nn.Module]
    batches: Callable[[], Iterable[Any]]
    loss: Callable[[nn.Module, Any], torch.Tensor]
    optimizer: Callable[[nn.Module], torch.optim.AdamW]
    steps: int
    validation: Iterable[Any] | None
    schedule: Callable[[torch.optim.Optimizer], torch.optim.lr_scheduler.LRScheduler] | None
    max_grad_norm: float | None
    before_step: Callable[[int, nn.Module, torch.optim.Optimizer], object] | None
    options: Mapping[str, Any]
    seeds: int
    ranks: int
    evaluations: int
    device: torch.device

    def __post_init__(self) -> None:
        optional = [name for name in ("schedule", "before_step") if getattr(self, name) is not None]
        for name in ("model", "batches", "loss", "optimizer", *optional):
            value = getattr(self, name)
            if not callable(value) or isinstance(value, nn.Module):
                raise TypeError(f"scape: {name} is a {type(value).__name__}, expected a function")
        for name in ("steps", "seeds", "ranks", "evaluations"):
            if not isinstance(count := getattr(self, name), int):
                raise TypeError(f"scape: {name} is {count!r}, expected an integer")
            if count < 1:
                raise ValueError(f"scape: {name} is {count}, expected 1 or more")
        if self.max_grad_norm is not None and not self.max_grad_norm > 0:
            raise ValueError(f"scape: max_grad_norm is {self.max_grad_norm}, expected more than 0")
        if not isinstance(self.options, Mapping):
            raise TypeError(f"scape: options is a {type(self.options).__name__}, expected a dict")
        if "max_grad_norm" in self.options:
            raise TypeError("scape: pass max_grad_norm beside options, so that AdamW clips too")
        if self.optimizer_class not in (SparseAdamW, SparseMuon):
            raise TypeError(
                f"scape: optimizer_class is {self.optimizer_class!r}, expected scape.SparseAdamW "
                "or scape.SparseMuon"
            )
        if self.validation is not None:
            _check_validation(self.validation)

    @property
    def optimizer_class(self) -> type[SparseOptimizer]:
        kind: type[SparseOptimizer] = self.options.get("optimizer_class", SparseAdamW)
        return kind

    @property
    def baseline(self) -> str:
        return "Muon" if self.optimizer_class is SparseMuon else "AdamW"

    def evaluated_steps(self) -> list[int]:
        """Returns the numbers of finished steps at which the losses are recorded, apart from 0."""
        parts = range(1, self.evaluations + 1)
        return sorted({self.steps * part // self.evaluations for part in parts} - {0})


def holds_batches(value: object) -> bool:
    """A tensor or a dict can be iterated too, but is one batch."""
    return isinstance(value, Iterable) and not isinstance(value, (torch.Tensor, Mapping, str))


def _check_validation(validation: object) -> None:
    if not (holds_batches(validation) and isinstance(validation, Sized)):
        raise TypeError(
            f"scape: validation is a {type(validation).__name__}, expected a list of batches or a "
            "DataLoader"
        )
    if len(validation) == 0:
        raise ValueError("scape: validation has no batch")


def device_of(name: str | torch.device) -> torch.device:
    """Raises ValueError unless `name` is the CPU or one of this machine's GPUs."""
    if not re.fullmatch(r"cpu|cuda(:\d+)?", str(name)):
        raise ValueError(f"scape: device is {name!r}, expected the CPU or a CUDA device")
    device = torch.device(name)
    if device.type == "cuda" and (device.index or 0) >= (count := torch.cuda.device_count()):
        raise ValueError(f"scape: device is {device}, but torch finds {count} GPUs")
    return device
