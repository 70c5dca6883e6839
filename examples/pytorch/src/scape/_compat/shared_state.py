# SPDX-License-Identifier: Apache-2.0
"""How a Membership copied its `state` before it kept a history."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch.distributed as dist

from .. import _host
from ..integrations.torchft._copies import from_bytes, needs_pickle, to_bytes
from ..integrations.torchft._objects import Stateful, checked, warn_of_pickle

Saved = tuple[int, bytes]  # at which step, and what


class SharedState:
    """It is exchanged before the optimizer regroups and loaded after, so that no failure can leave
    a replica with the leader's weights and without the leader's state."""

    def __init__(self, objects: Iterable[Stateful]) -> None:
        self._objects = checked(objects)
        self._kept: list[Saved] = []

    def classes(self) -> str:
        return f"[{', '.join(type(each).__name__ for each in self._objects)}]"

    def exchange(self, group: dist.ProcessGroup, step: int) -> list[list[Saved]]:
        """Collective. What each rank has."""
        if not self._objects:
            return [[]] * group.size()
        data = to_bytes([each.state_dict() for each in self._objects])
        return _host.objects_of(group, [(step, data), *self._kept])

    def keep_furthest(self, states: Sequence[list[Saved]]) -> None:
        """Call it after a failed regroup, in which this rank may have got another's weights."""
        every = [saved for each in states for saved in each]
        self._kept = [max(every, key=lambda saved: saved[0])] if every else []

    def load(self, leaders: list[Saved], step: int) -> None:
        self._kept = []
        if self._objects:
            _, data = min(leaders, key=lambda saved: abs(saved[0] - step))
            if unpickles := needs_pickle([each.state_dict() for each in self._objects]):
                warn_of_pickle("state")
            for each, state in zip(self._objects, from_bytes(data, unpickles)):
                each.load_state_dict(state)
