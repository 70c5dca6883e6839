# SPDX-License-Identifier: Apache-2.0
"""Closes gloo's ports once its ranks have connected.

gloo listens for as long as a group lives, and leaks a descriptor for each stranger that connects.
It aborts the process if its listener is shut down. So a socket filter drops all packets instead.
"""

import ctypes
import os
import re
import socket
import struct
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

from ..._torch import c10d, patches
from .descriptors import Handle, copy_of, handle_of, keep_from_children, opened

SO_ATTACH_FILTER, SO_DETACH_FILTER = 26, 27
_DROP = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))  # In BPF, it is "return 0".

_of_groups: WeakKeyDictionary[dist.ProcessGroup, list[Handle]] = WeakKeyDictionary()


def _watched_with(connections: Collection[int]) -> set[int]:
    """Returns the descriptors of the event loops that watch any of `connections`."""
    found: set[int] = set()
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if "eventpoll" in os.readlink(f"/proc/self/fd/{name}"):
                text = Path(f"/proc/self/fdinfo/{name}").read_text()
                watched = {*map(int, re.findall(r"^tfd: *(\d+)", text, re.M))}
                found |= set() if watched.isdisjoint(connections) else watched
    return found


def behind(connections: Iterable[Handle]) -> list[Handle]:
    """Returns the listeners of the gloo devices that have these connections."""
    found, own = [], {each.descriptor for each in connections}
    for descriptor in _watched_with(own) - own if own else ():
        with suppress(OSError), copy_of(descriptor) as copy:
            if copy.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                found.append(handle_of(descriptor))
    return found


def close(listeners: Collection[Handle]) -> None:
    program = struct.pack("HP", 1, ctypes.addressof(_DROP))
    for each in listeners:
        keep_from_children(each)
    for copy in opened(listeners):
        with suppress(OSError):
            copy.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)


def close_for(group: dist.ProcessGroup, backend: Any, listeners: list[Handle]) -> None:
    """Like close(), for a group of torch's. Its splits connect through the same ports."""
    if not c10d.may_connect_later(backend):
        _of_groups[group] = listeners
        if c10d.SPLITS_GLOO:
            patches.wrap(patches.Patch.SPLIT, _split_group)
        close(listeners)


def _split_group(split: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    every = [each for listeners in _of_groups.values() for each in listeners]
    for copy in opened(every):
        with suppress(OSError):
            copy.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)
    try:
        return split(*args, **kwargs)
    finally:
        close(every)
