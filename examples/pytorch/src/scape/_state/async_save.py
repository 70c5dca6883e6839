# SPDX-License-Identifier: Apache-2.0
"""Makes dcp.async_save work on a standalone process group.

The saving thread needs a second group, which a script cannot create from a standalone one.
"""

import warnings
import weakref
from concurrent.futures import Future
from typing import Any

import torch.distributed as dist

from .._comm import standalone
from .._comm.failures import has_script_lost_peer
from .._comm.lifeline import PeerError, link_of
from .._torch import c10d
from .._torch.patches import Patch, wrap

_INCOMPLETE = "scape: a replica was lost during async_save, so that checkpoint may be incomplete"

_copies: weakref.WeakKeyDictionary[dist.ProcessGroup, dist.ProcessGroup]
_copies = weakref.WeakKeyDictionary()


class _Save(Future[Any]):
    """The future of an asynchronous save. It raises a PeerError only once, and warns afterwards.
    Scripts wait for the previous save before each new one, and could otherwise never save again.
    """

    _has_raised = False

    def result(self, timeout: float | None = None) -> Any:
        if not isinstance(self.exception(timeout), PeerError):
            return super().result()
        if self._has_raised:
            warnings.warn(_INCOMPLETE, stacklevel=2)
            return None
        self._has_raised = True
        raise PeerError(_INCOMPLETE)


def extend_async_save() -> None:
    wrap(Patch.ASYNC_SAVE, _execute_save)


def _execute_save(execute: Any, *args: Any, **kwargs: Any) -> Any:
    """Runs the save on a copy of a standalone group, so that the saving thread's collectives do not
    interleave with those of the training steps.
    """
    group = kwargs.get("process_group")
    if (link := link_of(group)) is None or kwargs.get("no_dist"):
        return execute(*args, **kwargs)
    if group not in _copies:
        timeout = c10d.timeout_of(link.backend.options)
        _copies[group] = standalone.derive(group, range(dist.get_world_size(group)), timeout)
    copy, save = _copies[group], _Save()

    def finish(done: Future[Any]) -> None:
        if (error := done.exception()) is None:
            save.set_result(done.result())
        else:
            is_lost = has_script_lost_peer(error, copy)
            save.set_exception(PeerError(_INCOMPLETE) if is_lost else error)

    save.set_running_or_notify_cancel()
    execute(*args, **{**kwargs, "process_group": copy}).add_done_callback(finish)
    return save
