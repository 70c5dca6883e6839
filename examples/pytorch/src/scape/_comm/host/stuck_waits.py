# SPDX-License-Identifier: Apache-2.0
"""Ends the wait for a message whose sender or receiver has died in the middle of it.

gloo reports a closed connection only to the sends and receives that have not begun. On a slow link,
a message is under way for most of a step, and its wait would last until the timeout.
"""

from functools import partial
from typing import Any

from ..._torch import c10d
from ..lifeline import Lifeline
from ..long_waits import Watched, in_thread
from . import sockets
from .descriptors import is_open
from .mesh import tensors_of

PROBE_TAG = 0x5CA9E300  # No message has this tag.
LEAST_BYTES = 1 << 14  # TCP sends a shorter message at once, and its wait is spared the thread.
_CHECKS = 2  # A peer may exit after its last message, whose wait has so many checks to return.


class StuckWait(Watched):
    """Cuts `lifeline` if the wait stays with one message of a peer whose connection is closed."""

    def __init__(self, lifeline: Lifeline, backend: Any) -> None:
        self._lifeline, self._backend = lifeline, backend
        self._probed: dict[tuple[int, int], bool] = {}  # by the peer and the closed sockets
        self._peer: int | None = None
        self._checks = 0

    def note_message(self, peer: int) -> None:
        """Call it before waiting for a message from or to `peer`."""
        self._checks, self._peer = 0, peer

    def check(self) -> None:
        if (peer := self._peer) is None or not self._is_lost(peer):
            return
        self._checks += 1
        if self._checks > _CHECKS:
            self._peer, reason = None, "a connection has closed in the middle of a message"
            in_thread(partial(self._lifeline.cut, reason))

    def _is_lost(self, peer: int) -> bool:
        """gloo tells that only by refusing a receive. One is tried whenever a socket has closed."""
        closed = sum(not is_open(handle) for handle in sockets.adopted(self._backend))
        if closed and (peer, closed) not in self._probed:
            try:
                with c10d.unprofiled():
                    self._backend.recv(tensors_of(bytearray(1)), peer, PROBE_TAG)
                self._probed[peer, closed] = False
            except RuntimeError:
                self._probed[peer, closed] = True
        return self._probed.get((peer, closed), False)
