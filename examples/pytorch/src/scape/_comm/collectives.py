# SPDX-License-Identifier: Apache-2.0
"""The small blocking collectives. A failure is a RuntimeError that names its likely cause."""

from __future__ import annotations

from typing import TypeVar

import torch
import torch.distributed as dist

from .communicator import explain_errors

T = TypeVar("T")


def sum_over(group: dist.ProcessGroup | None, values: torch.Tensor) -> None:
    """In place."""
    with explain_errors():
        dist.all_reduce(values, group=group)


def maximum_over(group: dist.ProcessGroup | None, values: torch.Tensor) -> None:
    """In place."""
    with explain_errors():
        dist.all_reduce(values, dist.ReduceOp.MAX, group)


def objects_of(group: dist.ProcessGroup | None, own: T) -> list[T]:
    """Every rank's `own`, in the group's order."""
    every = [own] * dist.get_world_size(group)
    with explain_errors():
        dist.all_gather_object(every, own, group)
    return every
