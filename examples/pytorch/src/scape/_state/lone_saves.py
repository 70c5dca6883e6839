# SPDX-License-Identifier: Apache-2.0
"""Keeps a script from saving one rank's part of the state as if it were the whole.

DDP scripts save on rank 0 alone, while the other ranks are anywhere. So the ranks cannot use a
collective to learn whether all of them save, and meet in the group's store instead.
"""

from __future__ import annotations

import copy
import time
from collections import OrderedDict
from contextlib import suppress
from itertools import islice
from typing import Any

import torch.distributed as dist

from .._comm.communicator import Communicator
from .._comm.lifeline import link_of
from .._torch import c10d
from .._torch.patches import Patch, wrap

PATIENCE_SECONDS = 30.0
_POLL_SECONDS = 0.01
_CONTAINERS, _MOST_LEVELS, _MOST_CHILDREN = (dict, list, tuple), 7, 64


class Meeting:
    """A place where the `replicas` meet once for the `occasion`, which must be equal on all."""

    def __init__(self, replicas: Communicator, occasion: object) -> None:
        group, link = replicas.group or dist.group.WORLD, link_of(replicas.group)
        self._store = c10d.store_of(group) if link is None else link.store
        self._key, self.rank, self._size = f"scape {occasion}", replicas.rank, replicas.size

    def arrive(self) -> None:
        with suppress(dist.DistError):  # Rank 0 may have exited with the store.
            if self._store.add(f"{self._key} {self.rank}", 1) == 1:
                self._store.add(self._key, 1)

    def expect_all(self, what: str) -> None:
        """Raises RuntimeError if the other replicas do not arrive in time."""
        self.arrive()
        deadline = time.monotonic() + PATIENCE_SECONDS
        while (count := self._store.add(self._key, 0)) < self._size:
            if time.monotonic() > deadline:
                raise RuntimeError(
                    f"scape: only {count} of {self._size} ranks {what} within "
                    f"{PATIENCE_SECONDS:.0f} s. Each has only a part of the optimizer's state, "
                    "from which no run could resume. Use scape.Checkpoints, or first call "
                    "consolidate_state_dict() on every rank"
                )
            time.sleep(_POLL_SECONDS)


class Part(dict[str, Any]):
    """One rank's part of the state. Rank 0 can pickle it only if the other ranks pickle theirs."""

    meeting: Meeting

    def expect_all_save(self) -> None:
        self.meeting.expect_all("have saved their state_dict()")

    def before_save(self) -> None:
        """The other ranks write at once, since one may save after a failure it has not noticed."""
        (self.meeting.arrive if self.meeting.rank else self.expect_all_save)()

    def __reduce__(self) -> tuple[Any, ...]:
        self.before_save()
        return OrderedDict, (), None, None, iter(self.items())

    def __copy__(self) -> Part:
        return type(self)(self)

    def __deepcopy__(self, memo: dict[int, Any]) -> Part:
        return type(self)(copy.deepcopy({**self}, memo))


def guarded(entries: dict[str, Any], meeting: Meeting) -> dict[str, Any]:
    """The class holds the meeting, because libraries rebuild a mapping by calling its type."""
    return type("Part", (Part,), {"meeting": meeting})(entries)  # type: ignore[no-any-return]


def guard_torch_save() -> None:
    """Makes a lone torch.save() raise, on rank 0 before it empties the last checkpoint's file."""
    wrap(Patch.SAVE, _save)


def _save(save: Any, obj: object, *args: Any, **kwargs: Any) -> Any:
    level, parts = [obj], list[Part]()
    for _ in range(_MOST_LEVELS):  # A part that lies deeper raises only when it is pickled.
        parts += (each for each in level if isinstance(each, Part))
        inner = (
            each.values() if isinstance(each, dict) else each
            for each in level
            if isinstance(each, _CONTAINERS)
        )
        children = (child for each in inner for child in islice(each, _MOST_CHILDREN))
        level = [*{id(child): child for child in children}.values()]
    for part in parts:
        part.before_save()
    result = save(obj, *args, **kwargs)
    for part in (each for each in parts if each.meeting.rank):
        with suppress(dist.DistError):
            part.expect_all_save()
    return result
