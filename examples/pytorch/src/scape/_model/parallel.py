# SPDX-License-Identifier: Apache-2.0
"""DTensors, and the sums that give a model split over ranks one norm and one skip decision."""

from __future__ import annotations

import copy
import math
from collections.abc import Iterable, Sequence

import torch
import torch.distributed as dist

from .._comm.collectives import sum_over
from .._comm.topology import Ranks, ranks_of


def is_distributed(tensor: torch.Tensor) -> bool:
    return hasattr(tensor, "device_mesh")


def mesh_groups(tensor: torch.Tensor, replicated: bool) -> list[dist.ProcessGroup]:
    """Returns the process groups over which a DTensor is replicated, or with `replicated=False`
    sharded, in the order of its mesh dimensions."""
    placements = enumerate(getattr(tensor, "placements", ()))
    return [
        tensor.device_mesh.get_group(i) for i, p in placements if p.is_replicate() == replicated
    ]


def split_ranks(tensor: torch.Tensor) -> tuple[Ranks, ...]:
    return tuple(ranks_of(group) for group in mesh_groups(tensor, replicated=False))


def placed_like(value: torch.Tensor, parameter: torch.Tensor) -> torch.Tensor:
    """Redistributes `value` to the placements of `parameter`. This is collective if they differ, as
    for the partial gradients of sequence parallelism."""
    if is_distributed(value) and value.placements != parameter.placements:
        return value.redistribute(placements=parameter.placements)
    return value


def describe(tensor: torch.Tensor) -> str:
    """Describes the tensor's global shape, and which shard of it this rank holds."""
    text = f"shape {tuple(tensor.shape)}"
    for i, placement in enumerate(getattr(tensor, "placements", ())):
        mesh = tensor.device_mesh
        if not placement.is_replicate() and mesh.size(i) > 1:
            text += f", part {mesh.get_local_rank(i)} of {mesh.size(i)} along {placement.dim}"
            if hasattr(placement, "split_factor"):
                text += f" in {placement.split_factor} strides"
    return text


class ModelParts:
    """The ranks that hold the other parts of this rank's replica of the model.

    Attributes:
        meshes: the groups that tensors are sharded or replicated over, keyed by their ranks. Mesh
            dimensions that run across replicas are left out.
        pipeline: the ranks of the other stages, if any.
        stage: the index of this rank's pipeline stage and the number of stages, if known.
        tied: the groups to use in place of those that the argument `tied` names, if any.
    """

    def __init__(
        self, replicas: dist.ProcessGroup | None, pipeline: dist.ProcessGroup | None
    ) -> None:
        self._replicas = set(ranks_of(replicas))
        # Count only this job's ranks. A standalone group numbers the ranks of other jobs from the
        # default group's size upwards.
        self._replicas_in_job = sum(rank < dist.get_world_size() for rank in self._replicas)
        self._job_size = dist.get_world_size()
        self._across: set[object] = set()  # device meshes with a dimension between the replicas
        self.meshes: dict[Ranks, dist.ProcessGroup] = {}
        self.tied: dict[dist.ProcessGroup, dist.ProcessGroup] = {}
        self.pipeline = pipeline
        if pipeline is not None:
            if not isinstance(pipeline, dist.ProcessGroup):
                raise TypeError(f"pipeline_group is {pipeline!r}, expected a group with this rank")
            if len(self._replicas.intersection(ranks_of(pipeline))) > 1:
                raise ValueError(
                    "pipeline_group and process_group share more than this rank; process_group "
                    "is the ranks with the same stage"
                )
        self.stage = None if pipeline is None else (dist.get_rank(pipeline), pipeline.size())

    def include(
        self, tensors: Iterable[torch.Tensor], declared: Iterable[dist.ProcessGroup] = ()
    ) -> None:
        meshes = dict.fromkeys(t.device_mesh for t in tensors if is_distributed(t))
        for mesh in meshes:
            dimensions = (set(ranks_of(group)) for group in mesh.get_all_groups())
            if any(len(ranks & self._replicas) > 1 for ranks in dimensions):
                self._across.add(mesh)
        for group in [*(g for mesh in meshes for g in mesh.get_all_groups()), *declared]:
            if not self._replicas.issuperset(ranks_of(group)):
                self.meshes.setdefault(ranks_of(group), group)

    def spans(self, tensor: torch.Tensor) -> bool:
        """Whether an included tensor's device mesh has ranks of other replicas."""
        return getattr(tensor, "device_mesh", None) in self._across

    def with_replicas(self, replicas: dist.ProcessGroup) -> ModelParts:
        """Returns a copy with the same model-parallel groups, and a new group of replicas."""
        parts = copy.copy(self)
        parts._replicas = set(ranks_of(replicas))
        return parts

    @property
    def groups(self) -> list[dist.ProcessGroup]:
        return [*self.meshes.values(), *([] if self.pipeline is None else [self.pipeline])]

    def linking(self, others: Sequence[ModelParts]) -> list[dist.ProcessGroup]:
        """Returns the groups to reduce over after `groups`, in order to reach the whole replica.

        `others` belong to the optimizers in `also_steps`. The pipeline group is repeated, so that
        the result also reaches stages without such optimizers.
        """
        meshes = {r: g for each in others for r, g in each.meshes.items() if r not in self.meshes}
        return [*meshes.values(), *([] if self.pipeline is None else [self.pipeline])]

    def has_replicas_of(self, other: ModelParts) -> bool:
        return self._replicas >= other._replicas

    def stage_size(self) -> int:
        """The number of ranks of this pipeline stage, over all replicas."""
        return len(self._replicas) * math.prod(map(len, self.meshes))

    def has_other_stages(self) -> bool:
        """Whether the job has ranks that are neither replicas nor in the meshes."""
        in_job = self._replicas_in_job * math.prod(map(len, self.meshes))
        return self.pipeline is not None or in_job < self._job_size

    def position(self) -> tuple[object, ...]:
        """Where this rank is within its replica, whatever the number of replicas."""
        return self.stage, *sorted((dist.get_rank(g), g.size()) for g in self.meshes.values())

    def add_within_stage(self, value: torch.Tensor) -> None:
        """Collective. Adds `value` up over the meshes, in place."""
        for group in self.meshes.values():
            sum_over(group, value)

    def add_over_stages(self, value: torch.Tensor) -> None:
        """Collective. Sums `value` over the pipeline stages, in place."""
        if self.pipeline is not None:
            sum_over(self.pipeline, value)

    def squared_norm(
        self, squares: Sequence[torch.Tensor], splits: Sequence[Sequence[Ranks]]
    ) -> torch.Tensor:
        """Collective. Returns this stage's squared norm, the same on all its ranks.

        `squares[i]` is a vector with the local squared norm of tensors that are sharded over the
        groups `splits[i]`, or several estimates of it. Along other mesh dimensions the tensors are
        replicated, and count once.
        """
        total = torch.stack(torch.broadcast_tensors(*squares))
        for ranks, group in self.meshes.items():
            sum_over(group, total)
            for i, split in enumerate(splits):
                if ranks not in split:
                    total[i] /= len(ranks)
        return total.sum(0)
