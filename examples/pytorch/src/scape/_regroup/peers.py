# SPDX-License-Identifier: Apache-2.0
"""Finds the ranks that exchange one optimizer's state with each other during a regroup."""

from .leader_settings import LeaderSettings
from .roster import Roster


class Peers:
    """The ranks that hold the same model partition as `rank` and have the same position in their
    nodes. `optimizer` is 0 for the optimizer that regroups, and from 1 indexes its `also_steps`.

    Attributes:
        movers: the peers that send or receive state.
        givers: the peers whose tensors may serve as a source. The one in the leader's replica comes
            first, and the others follow by descending step.
        partition: the members of each new process group, as indices into `roster.staying`.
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
        """Returns the step count, including skipped steps, of the state that `rank` contributes."""
        index = self.roster.contribution(rank)
        return 0 if index is None else self.roster.every[rank].claims[index].calls

    def settings(self) -> LeaderSettings:
        source = self.givers[0]
        offered = self.roster.every[source].settings[self.roster.contribution(source) or 0]
        return offered[self.optimizer]
