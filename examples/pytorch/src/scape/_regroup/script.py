# SPDX-License-Identifier: Apache-2.0
"""Lets an integration transfer the script's own state, such as schedulers, during a regroup."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from .._comm.communicator import Communicator
from .roster import Roster


class ScriptRoute(NamedTuple):
    """Says which rank sends the script's state to which others. It covers the ranks of `comm` that
    have the same position in their replicas as this rank.

    Attributes:
        source: the sending rank, which is in the leader's replica.
        targets: the receiving ranks, which are those that stay in the run.
        offers: each rank's result of ScriptTransfer.offer.
        step: the step from which the optimizer continues.
        from_job, to_job: the ids of the leader's optimizer state, if any, and of the new state.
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
    """The two callbacks through which a regroup transfers the script's state.

    Attributes:
        offer: returns plain data that describes this rank's state, for its JoinRequest. It is
            called once no step is in flight.
        move: transfers the state. Admitted ranks call it before any weights move, so that a failure
            cannot leave a rank with new weights but without the matching script state.
    """

    offer: Callable[[], Any]
    move: Callable[[ScriptRoute], None]
