# SPDX-License-Identifier: Apache-2.0
"""Decides which ranks continue after a regroup, and from whose state. Every rank computes the same
result from the all-gathered join requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from .. import _core
from .._step.symptoms import Symptoms
from .condition import Condition
from .leader_settings import LeaderSettings
from .lineage import Lineage, derived_id

NOBODY_STAYS = "no rank would stay"


class NobodyStaysError(ValueError):
    """All ranks that are not refused want to leave."""


class Claim(NamedTuple):
    """Describes an optimizer state that a rank holds and offers to a regroup. `rank` and `size` are
    its node's index and the number of nodes in the group that produced the state."""

    lineage: Lineage
    rank: int
    size: int
    steps: int
    skipped: int

    @property
    def calls(self) -> int:
        return self.steps + self.skipped

    @property
    def has_stepped(self) -> bool:
        return self.lineage.began_at != self.calls

    def merged(self, other: Claim) -> Claim:
        """Combines the claims of two ranks of one replica, taking the higher step count. The lower
        job id is chosen because each model partition has its own ids until the first regroup."""
        furthest = max(self, other, key=lambda claim: (claim.calls, claim.steps))
        lineage = min(self.lineage, other.lineage, key=lambda x: x.job)
        return furthest._replace(lineage=lineage, rank=self.rank)


class JoinRequest(NamedTuple):
    """The data that each rank sends to all others at the start of a regroup.

    Attributes:
        nonce: a random id for this call of regroup(), shared by the ranks of a replica.
        node: a permanent id of the rank's node.
        position: the rank's index among the `node_size` ranks of its node.
        refusal: the reason why the rank cannot take part, or None.
        facts: a hash of the settings that must be equal on all ranks.
        is_new: whether the rank has neither stepped nor loaded a state.
        claims: the states that the rank holds: first its own, unless it is new, and then any state
            that a failed regroup has left with it.
        settings: one list per claim, or a single list if there is no claim. Each list has an entry
            for the optimizer and for each of its `also_steps`, as do `places` and `conditions`.
        places: the rank's model partition and its position in its node.
        scales: whether the rank uses an enabled scape.GradScaler.
        script: the result of ScriptTransfer.offer, which describes the script's own state.
        follows_furthest: whether a membership service vouches that all ranks belong to one run. The
            state with the most steps then wins, unless it was loaded from another training.
    """

    nonce: int
    node: tuple[int, int]
    position: int
    node_size: int
    leaves: bool
    has_failed: bool
    refusal: str | None
    facts: bytes
    is_new: bool
    claims: list[Claim]
    settings: list[list[LeaderSettings]]
    places: list[tuple[str, int]]
    conditions: list[Condition]
    symptoms: Symptoms
    scales: bool = False
    script: Any = None
    follows_furthest: bool = False

    def merged(self, others: Sequence[JoinRequest]) -> JoinRequest:
        """Combines the requests of a replica's ranks, so that all their groups decide alike."""
        claims = self.claims
        for other in others:
            claims = [*map(Claim.merged, claims, other.claims)]
        refusal = next((other.refusal for other in others if other.refusal), None)
        if any(other.leaves != self.leaves for other in others):
            refusal = refusal or "leave differs between the ranks of its replica"
        return self._replace(
            nonce=min(other.nonce for other in others),
            has_failed=any(other.has_failed for other in others),
            refusal=refusal,
            claims=claims,
        )


class Member(NamedTuple):
    """A node and the states that all of its ranks hold. Without ranks_per_node, each rank is a
    node."""

    ranks: range
    is_new: bool
    claims: list[Claim]


def _members(every: Sequence[JoinRequest], refused: Collection[int]) -> list[Member]:
    """Returns the nodes whose ranks are all present, in order, and not refused."""
    found = []
    for first, head in enumerate(every):
        ranks = range(first, first + head.node_size)
        places = [(each.node, each.position) for each in every[first : ranks.stop]]
        if places != [(head.node, i) for i in range(head.node_size)]:
            continue
        claims = head.claims
        for rank in ranks:
            theirs = {claim.lineage.job: claim for claim in every[rank].claims}
            claims = [c.merged(theirs[c.lineage.job]) for c in claims if c.lineage.job in theirs]
        if not any(rank in refused for rank in ranks):
            found.append(Member(ranks, all(every[rank].is_new for rank in ranks), claims))
    return found


def _running(members: Sequence[Member]) -> set[int]:
    """Returns the ids of the members' runs that have taken at least one step."""
    return {claim.lineage.run for each in members for claim in each.claims if claim.has_stepped}


def _as_one_run(members: Sequence[Member]) -> list[Member]:
    """Relabels all claims as one run, in which the states with the most steps have the latest
    generation and therefore win.

    States within MOST_STEPS_APART steps of the furthest count as tied, since a failure can cause
    that gap. Among them, a state that has been training wins over one just loaded from a
    checkpoint.
    """
    running = _running(members)
    furthest = max((m.claims[0].steps for m in members if m.claims and not m.is_new), default=0)

    def standing(claim: Claim) -> tuple[bool, bool, int]:
        is_recent = claim.steps >= furthest - _core.MOST_STEPS_APART
        return is_recent, claim.lineage.run in running, claim.lineage.generation

    order = sorted({standing(claim) for member in members for claim in member.claims})

    def renumbered(claim: Claim) -> Claim:
        generation = order.index(standing(claim))
        return claim._replace(lineage=Lineage(1, generation, claim.lineage.job, None, 1))

    return [member._replace(claims=[*map(renumbered, member.claims)]) for member in members]


def _choose(every: Sequence[JoinRequest], members: Sequence[Member]) -> tuple[int, list[int]]:
    """Returns the index of the leading member, and for each member the index of the claim that it
    contributes. detail/regroup/choice.hpp has the rules and the meaning of negative indices."""

    def for_core(claim: Claim, is_pending: bool) -> _core.Claim:
        (run, generation, job, *_), *counts = claim
        return _core.Claim(run, generation, job, *counts, claim.has_stepped, is_pending)

    if all(each.follows_furthest for each in every):
        members = _as_one_run(members)
    claims = [[for_core(c, m.is_new or i > 0) for i, c in enumerate(m.claims)] for m in members]
    leader, chosen = _core.choose_states(claims)
    return leader, chosen


def refusals(every: Sequence[JoinRequest]) -> dict[int, str]:
    """Maps ranks to the reasons for refusing them that need no comparison with other nodes."""
    found = {rank: each.refusal for rank, each in enumerate(every) if each.refusal}
    nodes = {rank: member.ranks for member in _members(every, ()) for rank in member.ranks}
    for rank, each in enumerate(every):
        if rank not in nodes:
            found.setdefault(
                rank,
                f"the {each.node_size} ranks of its node are not all in the group, one after the "
                "other and in their old order; with ranks_per_node, nodes come and go whole",
            )
        elif any(every[other].leaves != each.leaves for other in nodes[rank]):
            found.setdefault(rank, "leave differs between the ranks of its node")
    if all(each.follows_furthest for each in every):
        found.update(_foreign_checkpoints(_members(every, found)))
    return found


def _foreign_checkpoints(members: Sequence[Member]) -> dict[int, str]:
    """Refuses the members whose checkpoint would replace the live state of another training."""
    running = _running(members)
    live = [claim for each in members for claim in each.claims if claim.lineage.run in running]
    if not live:
        return {}
    trainings = {claim.lineage.training for claim in live}
    furthest, found = max(live, key=lambda claim: claim.steps), {}
    for member in (each for each in members if each.claims):
        claim = member.claims[0]
        is_ahead = claim.steps > furthest.steps + _core.MOST_STEPS_APART
        if is_ahead and claim.lineage.training not in trainings:
            reason = (
                f"it has loaded step {claim.calls} of another training than this run, which is at "
                f"step {furthest.calls}; start it without that checkpoint, or end the run first"
            )
            found.update(dict.fromkeys(member.ranks, reason))
    return found


def reference(every: Sequence[JoinRequest], refused: Collection[int]) -> int | None:
    """Returns the rank whose model and options all others must match. That is the leader if a run
    has taken steps, and otherwise a rank with the most common settings."""
    members = _members(every, refused)
    if running := _running(members):
        members = [m for m in members if any(claim.lineage.run in running for claim in m.claims)]
        return members[_choose(every, members)[0]].ranks[0]
    ranks = [member.ranks[0] for member in [m for m in members if m.claims] or members]
    counts = Counter(every[rank].facts for rank in ranks)
    return max(ranks, key=lambda rank: counts[every[rank].facts], default=None)


class Roster:
    """The decision on which ranks take part in a regroup, and whose state they continue from. Ranks
    are numbered as in the group that was passed to regroup().

    Attributes:
        refused: maps each refused rank to the reason.
        admitted: all other ranks, whether they stay or leave.
        leader: the first rank of the node whose state the run continues from, if any is admitted.
        claim: describes the leader's state, or is None if no rank has a state.
    """

    def __init__(self, every: Sequence[JoinRequest], refused: dict[int, str]) -> None:
        self.every, self.refused = every, dict(refused)
        members = _members(every, refused)
        leader, chosen = _choose(every, members)
        # Maps each rank that contributes a state to that state's job id.
        self._given: dict[int, int] = {}
        for member, index in zip(members, chosen):
            if index == _core.OF_ANOTHER_RUN:
                reason = (
                    f"it has taken its {member.claims[0].calls} steps in another run than rank "
                    f"{members[leader].ranks[0]}; a newcomer calls regroup before its first step"
                )
                self.refused.update(dict.fromkeys(member.ranks, reason))
            elif index == _core.LOADED_AHEAD:
                reason = (
                    f"it has loaded step {member.claims[0].calls}, and the run is only at step "
                    f"{members[leader].claims[0].calls}; start all again, each from that checkpoint"
                )
                self.refused.update(dict.fromkeys(member.ranks, reason))
            elif index >= 0:
                self._given.update(dict.fromkeys(member.ranks, member.claims[index].lineage.job))
        self.admitted = [r for member in members for r in member.ranks if r not in self.refused]
        self.staying = [rank for rank in self.admitted if not every[rank].leaves]
        self.leaving = [rank for rank in self.admitted if every[rank].leaves]
        self.claim = None if leader < 0 else members[leader].claims[chosen[leader]]
        self.leader = members[leader].ranks[0] if leader >= 0 else min(self.staying, default=0)
        self._is_running = self.claim is not None and self.claim.lineage.run in _running(members)

        others = "another rank of its node is refused"
        if self.claim is None and any(each.claims for each in every):
            others = "all ranks that have a state are refused"
            self.admitted = self.staying = self.leaving = []
        elif not self.staying:
            others = NOBODY_STAYS if self.admitted else others
            self.admitted = self.leaving = []
        for rank in set(range(len(every))).difference(self.admitted):
            self.refused.setdefault(rank, others)

    @property
    def has_newcomers(self) -> bool:
        return any(rank not in self._given for rank in self.staying)

    @property
    def follows_failure(self) -> bool:
        return any(self.every[rank].has_failed for rank in self._given)

    def contribution(self, rank: int) -> int | None:
        """Returns the index in `rank`'s claims of the state that it contributes, or None."""
        jobs = [claim.lineage.job for claim in self.every[rank].claims]
        return jobs.index(self._given[rank]) if rank in self._given else None

    def lineage(self) -> Lineage:
        """Returns the lineage of the state that this regroup creates."""
        job = derived_id(*(each.nonce for each in self.every))
        if self.claim is None:
            return Lineage.begin(job)
        run, generation, _, began_at, training = self.claim.lineage
        return Lineage(run, generation + 1, job, None if self._is_running else began_at, training)
