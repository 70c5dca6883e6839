# SPDX-License-Identifier: Apache-2.0
"""The ranks of a roster between which one optimizer's state moves."""

from __future__ import annotations

from .leader_settings import LeaderSettings
from .roster import Roster


class Peers:
    """The ranks that have the same part of one optimizer as `rank`, at one position in their nodes.
    Optimizer 0 is the one that regroups, and those of its `also_steps` follow.

    Attributes:
        movers: those that give or get a state.
        givers: those whose tensors count, the leader's first, and then the furthest.
        partition: the optimizer's new process groups, as places among all ranks that stay.
    """

    def __init__(self, roster: Roster, optimizer: int, rank: int) -> None:
        self.roster, self.optimizer, every = roster, optimizer, roster.every
        places = {r: every[r].places[optimizer] for r in roster.admitted}
        alike = [r for r in roster.admitted if places[r] == places[rank]]
        given = [r for r in alike if roster.contribution(r) is not None]
        self.movers = [r for r in alike if r in given or r in roster.staying]
        leader = every[roster.leader]

        def distance(r: int) -> tuple[bool, bool, int]:
            return every[r].node != leader.node, every[r].nonce != leader.nonce, -self.calls(r)

        self.givers = sorted(given, key=distance) or self.movers
        parts: dict[str, list[int]] = {}
        for i, r in enumerate(roster.staying):
            parts.setdefault(places[r][0], []).append(i)
        self.partition = [*parts.values()]

    def calls(self, rank: int) -> int:
        """The steps of the state that a rank contributes."""
        index = self.roster.contribution(rank)
        return 0 if index is None else self.roster.every[rank].claims[index].calls

    def settings(self) -> LeaderSettings:
        source = self.givers[0]
        offered = self.roster.every[source].settings[self.roster.contribution(source) or 0]
        return offered[self.optimizer]
