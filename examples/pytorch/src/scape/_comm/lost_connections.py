# SPDX-License-Identifier: Apache-2.0
"""Ends a long transfer over gloo soon after any rank of its group has died.

gloo wakes no wait for a message that it has begun to transfer, and tells no rank of a death that
waits for a third one. But it closes its socket to the dead rank at once.
"""

from collections.abc import Callable
from typing import TypeVar

from .communicator import Communicator
from .failures import guarded
from .host import sockets
from .host.descriptors import Handle, is_open
from .host.mailbox import mailbox_of
from .lifeline import Lifeline
from .long_waits import Watched, in_thread

T = TypeVar("T")


class _Connections(Watched):
    """Calls `on_loss` on a new thread once one of the sockets that are open now has closed."""

    def __init__(self, handles: list[Handle], on_loss: Callable[[], None]) -> None:
        self._handles, self._on_loss = [*filter(is_open, handles)], on_loss

    def check(self) -> None:
        if not all(map(is_open, self._handles)):
            self._handles = []
            in_thread(self._on_loss)


def while_all_live(comm: Communicator, transfer: Callable[[], T]) -> T:
    """Collective. Returns the result of `transfer`, which moves host memory between the ranks of
    `comm`. Raises PeerError on all of them within a second of the death of one."""
    if comm.nccl or (mailbox := mailbox_of(comm.group)) is None:
        return transfer()
    lifeline = Lifeline()

    def interrupt() -> None:
        mailbox.disconnect()
        lifeline.cut("another rank is gone, and a transfer cannot end")

    with _Connections(sockets.adopted(mailbox.backend), interrupt):
        try:
            with guarded(comm.group):
                result = lifeline.run(transfer)
        except BaseException:
            mailbox.disconnect()
            raise
    # No rank may exit while another still watches.
    comm.gather_sizes(0)
    return result
