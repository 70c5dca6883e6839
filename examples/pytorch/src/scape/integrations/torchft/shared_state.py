# SPDX-License-Identifier: Apache-2.0
"""The script's own state that all replicas have alike, such as a scheduler's."""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

import torch
import torch.distributed as dist

from ... import _host

Saved = tuple[int, bytes]  # at which step, and what


@runtime_checkable
class Stateful(Protocol):
    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


def _on_own_device(storage: Any, location: str) -> Any:
    return storage.cuda() if location.startswith("cuda") else storage


class SharedState:
    """It is exchanged before the optimizer regroups and loaded after, so that no failure can leave
    a replica with the leader's weights and without the leader's state."""

    def __init__(self, objects: Iterable[Stateful]) -> None:
        if not isinstance(objects, Iterable) or isinstance(objects, (Stateful, Mapping)):
            raise TypeError(f"scape: state is a {type(objects).__name__}, expected a list of them")
        self._objects = [*objects]
        for i, each in enumerate(self._objects):
            if not isinstance(each, Stateful):
                raise TypeError(
                    f"scape: state[{i}] is a {type(each).__name__}, which lacks state_dict() or "
                    "load_state_dict()"
                )
        self._kept: list[Saved] = []

    def __iter__(self) -> Iterator[Stateful]:
        return iter(self._objects)

    def classes(self) -> str:
        return f"[{', '.join(type(each).__name__ for each in self._objects)}]"

    def exchange(self, group: dist.ProcessGroup, step: int) -> list[list[Saved]]:
        """Collective. What each rank has."""
        if not self._objects:
            return [[]] * group.size()
        data = io.BytesIO()
        torch.save([each.state_dict() for each in self._objects], data)
        return _host.objects_of(group, [(step, data.getvalue()), *self._kept])

    def keep_furthest(self, states: Sequence[list[Saved]]) -> None:
        """Call it after a failed regroup, in which this rank may have got another's weights."""
        every = [saved for each in states for saved in each]
        self._kept = [max(every, key=lambda saved: saved[0])] if every else []

    def load(self, leaders: list[Saved], step: int) -> None:
        self._kept = []
        if self._objects:
            _, data = min(leaders, key=lambda saved: abs(saved[0] - step))
            states = torch.load(io.BytesIO(data), _on_own_device, weights_only=False)
            for each, state in zip(self._objects, states):
                each.load_state_dict(state)
