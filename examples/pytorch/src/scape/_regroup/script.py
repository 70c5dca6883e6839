# SPDX-License-Identifier: Apache-2.0
"""Lets an integration move the script's own state within a regrouping."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from .._comm.communicator import Communicator
from .roster import Roster


class ScriptRoute(NamedTuple):
    """Who gives a state to whom, among the ranks of `comm` with one place in their replicas.

    Attributes:
        offers: of the leader's rank `source`, and of the `targets`, which are the ranks that stay.
        step: at which the optimizer goes on.
        from_job, to_job: identify the leader's state of the optimizer, if any, and the new one.
    """

    comm: Communicator
    source: int
    targets: list[int]
    offers: list[Any]
    step: int
    from_job: int | None
    to_job: int

    @staticmethod
    def of(roster: Roster, comm: Communicator, leader: int) -> ScriptRoute:
        every, claim, first = roster.every, roster.claim, roster.every[leader]
        alike = [rank for rank in roster.admitted if every[rank].places == every[comm.rank].places]
        return ScriptRoute(
            comm,
            min(alike, key=lambda r: (every[r].node != first.node, every[r].nonce != first.nonce)),
            [rank for rank in roster.staying if rank in alike],
            [request.script for request in roster.every],
            0 if claim is None else claim.calls,
            None if claim is None else claim.lineage.job,
            roster.lineage().job,
        )


class ScriptTransfer(NamedTuple):
    """`offer` gives plain data for the JoinRequest, once no step is in flight. The admitted ranks
    call `move` before any weight moves, so that no failure leaves one with only the weights."""

    offer: Callable[[], Any]
    move: Callable[[ScriptRoute], None]
