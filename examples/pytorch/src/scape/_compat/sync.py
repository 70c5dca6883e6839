# SPDX-License-Identifier: Apache-2.0
"""The released calls of `scape.sync`, `scape.step`, `scape.joint` and `scape.second_optimizer`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeVar

import torch
import torch.distributed as dist

from .._comm.collectives import maximum_over, sum_over
from .._comm.communicator import Communicator
from .._comm.private_groups import PrivateGroups
from .._engine.parameter_set import ParameterSet
from .._model.groups import Settings
from .._model.parallel import ModelParts
from .._model.parameters import Parameter
from .._step import second_optimizer
from .._step.audit import Audit
from .._step.health import Health
from .._step.local_optimizer import LocalOptimizer
from .._step.replica import Replica
from ..optimizer import SparseOptimizer, _followers_of
from .bucket import Bucket
from .feed import Feed
from .members import _init_replica

Optimizer = TypeVar("Optimizer")


class Member(NamedTuple):
    """What has to fit between optimizers that share a step."""

    parts: ModelParts
    overlap_backward: bool
    max_grad_norm: float | None
    first_delayed_step: int | None


def complete(
    collective: Callable[..., Any], *args: Any, group: dist.ProcessGroup | None, on: torch.device
) -> None:
    """Calls one of torch's collectives and waits for it. It was in `scape.communicator`."""
    Communicator(group, on).run(collective, *args)


class Sync(Replica):
    def __init__(
        self,
        parameters: list[Parameter],
        local: LocalOptimizer,
        replicas: Communicator,
        parts: ModelParts,
        audit: Audit,
        ranks_per_node: int,
        overlap_masks: bool | None,
        engine_buckets: int | None,
        private: PrivateGroups | None,
        divisor: float,
    ) -> None:
        common = parameters, local, replicas, parts, audit, ranks_per_node, overlap_masks
        overlap = {"overlap_backward": private is not None, "tail_groups": None}
        _init_replica(self, *common, engine_buckets, private, divisor, **overlap)
        for each in self.parameter_sets:
            each.__class__ = Bucket
        if self.queue is not None:
            self.queue = Feed(self.parameter_sets, self.queue.parameters, private)

    @property
    def feed(self) -> Any:
        return self.queue

    @property
    def buckets(self) -> list[ParameterSet]:
        return self.parameter_sets

    def reduce_within_node(self, values: torch.Tensor, operation: Any) -> None:
        """Collective, in place."""
        if self.within is None:
            return
        if operation == dist.ReduceOp.SUM:
            sum_over(self.within, values)
        elif operation == dist.ReduceOp.MAX:
            maximum_over(self.within, values)
        else:
            raise ValueError(f"scape: operation is {operation}, expected ReduceOp.SUM or MAX")


class Request(NamedTuple):
    sync: Replica
    settings: Sequence[Settings]
    resets: int

    @property
    def replica(self) -> Replica:
        return self.sync

    @property
    def health(self) -> Health:
        return Health()


def optimizers_of(value: object, kind: type[SparseOptimizer]) -> list[SparseOptimizer]:
    return _followers_of(value, kind)


def expect_joinable(leader: SparseOptimizer, parts: ModelParts) -> None:
    for other in leader._training.followers:
        leader._training.expect_joinable(other, parts)


class SecondOptimizer(second_optimizer.SecondOptimizer):
    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        replicas: Communicator,
        own: set[torch.Tensor] | None = None,
        divide_factor: float | None = None,
    ) -> None:
        """The defaults are 0.3's: the mean of every gradient."""
        factor = replicas.size if divide_factor is None else divide_factor
        super().__init__(optimizer, replicas, set() if own is None else own, factor)
