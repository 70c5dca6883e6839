# SPDX-License-Identifier: Apache-2.0
"""Protects a script's own collectives on a standalone NCCL group against concurrent aborts.

Another thread may abort such a group at any time. If torch is in a collective or a blocking wait
then, it uses the freed communicator, which corrupts the heap.
"""

import sys
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from .._torch import c10d
from .._torch.patches import Patch, wrap_with_siblings
from .aborts import starting_in_time
from .failures import guarded
from .lifeline import link_of, links
from .waits import expect_working, wait_for


class _Work:
    def __init__(self, group: dist.ProcessGroup, work: dist.Work) -> None:
        self._group, self._work = group, work

    def wait(self, timeout: timedelta | None = None) -> bool:
        with guarded(self._group):
            wait_for(self._group, [self._work], links[self._group].device, timeout)
        return True

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)


def guard_script_collectives() -> None:
    wrap_with_siblings(Patch.COLLECTIVES, c10d.COLLECTIVE_METHODS, _start_collective)


def _is_from_script() -> bool:
    frame = sys._getframe(3)  # the caller of the patched method
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("torch."):
        frame = frame.f_back
    return not frame.f_globals.get("__name__", "").startswith("scape.")


def _start_collective(start: Any, group: dist.ProcessGroup, *args: Any, **kwargs: Any) -> Any:
    link = link_of(group)
    if link is None or link.device.type != "cuda" or not _is_from_script():
        return start(group, *args, **kwargs)
    options = next((x for x in (*args, *kwargs.values()) if not getattr(x, "asyncOp", True)), None)
    if options is not None:
        options.asyncOp = True  # torch.distributed then waits through _Work.wait()
    with guarded(group):
        expect_working(group, link.device)
        with starting_in_time(group, link.device):
            work = start(group, *args, **kwargs)
    return None if work is None else _Work(group, work)
