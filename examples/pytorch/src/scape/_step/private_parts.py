# SPDX-License-Identifier: Apache-2.0
"""An optimizer's private duplicates of the model-parallel process groups."""

import copy
from collections.abc import Callable, Iterable

import torch
import torch.distributed as dist

from .._comm.communicator import Communicator
from .._comm.connections import share_aborts
from .._comm.host.rendezvous import environment
from .._comm.private_groups import PrivateGroups
from .._comm.standalone import SURVIVING
from .._comm.transport import is_staged
from .._model.parallel import ModelParts


class PrivateParts:
    """Duplicates of the model-parallel process groups. The optimizer can use them concurrently with
    the model's collectives, and can close them without affecting the model's groups.

    Attributes:
        parts: a ModelParts with the duplicates in place of the model's groups.
        all: every copy.
        linking: the groups that reach the replica's other ranks when there are optimizers in
            `also_steps`; see ModelParts.linking().
        on_failure: makes those other optimizers fail. Takes Replica.note_failure()'s arguments.
    """

    def __init__(
        self,
        parts: ModelParts,
        device: torch.device,
        tied: Iterable[dist.ProcessGroup] = (),
        survives: bool = False,
        on_host: bool = False,
    ) -> None:
        """Collective over the groups of `parts` and `tied`. With `survives`, the NCCL duplicates
        raise on a failure and leave the process alive, however the model's groups are configured.
        With `on_host`, the duplicates use gloo.
        """
        self._device, self._on_host = device, on_host
        self.all: list[PrivateGroups] = []
        self.parts = copy.copy(parts)
        self.linking: list[dist.ProcessGroup] = []
        self.on_failure: Callable[[Exception | None, bool], None] = lambda error, close: None
        survives &= device.type == "cuda"
        with environment(SURVIVING if survives else {}):
            self.parts.meshes = {ranks: self._copy(mesh) for ranks, mesh in parts.meshes.items()}
            self.parts.pipeline = None if parts.pipeline is None else self._copy(parts.pipeline)
            self.parts.tied = {group: self._copy(group) for group in tied}
            for each in self.all:
                if survives and not is_staged(each.between, device):
                    share_aborts(each.between, device)
                Communicator(each.between, device).connect(pairwise=False)

    def _copy(self, group: dist.ProcessGroup) -> dist.ProcessGroup:
        self.all.append(PrivateGroups(group, 1, self._device, on_host=self._on_host))
        return self.all[-1].between
