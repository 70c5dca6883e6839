# SPDX-License-Identifier: Apache-2.0
"""Repairs non-finite or diverged weights before a regroup moves the state.

A regroup takes each shard's weights from its owner, so a faulty owner would corrupt all ranks.
Faulty ranks therefore first receive a healthy rank's weights, and then hand over their state as
usual.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch

from .._comm.communicator import Communicator
from .._step.symptoms import Symptoms, combined
from .._watch.audit import listed
from .peers import Peers
from .roster import Roster
from .transfer import copy_tensors

# With `delay`, a rank computes up to this many finite gradients before it learns that a series of
# skipped steps has ended.
_LATE_OUTCOMES = 2


class Repair:
    """Decides which peers have faulty tensors and replaces these. All peers reach the same
    decision. Infs or NaNs that every peer has in a tensor do not count as a fault.

    Attributes:
        damaged: the ranks that have more non-finite values in a trained tensor than some peer has.
        notes: maps each faulty rank to a description of its fault.
    """

    def __init__(self, peers: Peers) -> None:
        self._peers, roster = peers, peers.roster
        self._of = of = {r: roster.every[r].conditions[peers.optimizer] for r in peers.givers}
        self.damaged, self.notes = set[int](), dict[int, str]()
        for rank, own in of.items():
            counts = {**own.trained, **own.untrained}.items()
            if names := [n for n, k in counts if any(c.count_in(n) < k for c in of.values())]:
                self.notes[rank] = f"has an Inf or a NaN in {listed(names)}, and gets sound values"
                self.damaged.update([rank] if names[0] in own.trained else [])
        self._distrusted = self.damaged | {r for r in of if roster.every[r].symptoms.dropped}
        # Compare weights by majority only without a failure, which may leave ranks at different
        # steps.
        if roster.claim is not None and not roster.follows_failure:
            weights = {r: own.weights for r, own in of.items() if r not in self._distrusted}
            votes = Counter(weights.values())
            for rank in (r for r in weights if votes[weights[r]] < max(votes.values())):
                self.notes[rank] = "has other weights than most, and gets theirs"
                self._distrusted.add(rank)

    def run(self, comm: Communicator, tensors: Mapping[str, torch.Tensor]) -> int:
        """Overwrites faulty tensors with the healthiest peer's values, and returns the bytes that
        this rank received. Collective among the ranks in `Peers.movers`."""
        if not (self._distrusted or self.notes):
            return 0
        movers, offered = self._peers.movers, dict[int, dict[str, torch.Tensor]]()
        own = movers[comm.rank]
        for name, tensor in tensors.items():
            flaws = {r: (c.count_in(name), r in self._distrusted) for r, c in self._of.items()}
            source = min(flaws, key=flaws.__getitem__)
            if targets := [rank for rank in flaws if flaws[rank] > flaws[source]]:
                takes_part = own in (source, *targets)
                offered.setdefault(source, {}).update({name: tensor} if takes_part else {})
        return sum(copy_tensors(comm, movers.index(r), offered[r]) for r in sorted(offered))


def _all_peers(roster: Roster) -> list[Peers]:
    places = {each: r for r in roster.staying for each in enumerate(roster.every[r].places)}
    return [Peers(roster, optimizer, rank) for (optimizer, _), rank in places.items()]


def endangered(roster: Roster) -> dict[int, str]:
    """Finds newcomers whose finite weights would be overwritten with Infs or NaNs, because no rank
    of the run has a finite copy. Maps each such rank to the reason for refusing it."""
    found = {}
    for peers in _all_peers(roster):
        of = {r: roster.every[r].conditions[peers.optimizer].trained for r in peers.movers}
        ruined = [name for name in of[peers.givers[0]] if all(name in of[r] for r in peers.givers)]
        for rank in peers.movers:
            if names := [name for name in ruined if name not in of[rank]]:
                found[rank] = (
                    f"all ranks of the run have an Inf or a NaN in {listed(names)}, and it has "
                    "not; start all again from a checkpoint"
                )
    return found


class Findings(NamedTuple):
    """The faults and the skipped steps that a regroup has found among the ranks.

    Attributes:
        notes: maps each faulty rank to a description, such as "has an Inf or a NaN in ...".
        before: the combined symptoms of all ranks that contribute a state.
        after: the same, but without the ranks that leave.
    """

    notes: dict[int, str]
    before: Symptoms
    after: Symptoms

    @staticmethod
    def of(roster: Roster) -> Findings:
        givers = (r for r in roster.admitted if roster.contribution(r) is not None)
        given = {rank: roster.every[rank].symptoms for rank in givers}
        notes = {r: x for peers in _all_peers(roster) for r, x in Repair(peers).notes.items()}
        notes.update({r: f"is dropped: {own.dropped}" for r, own in given.items() if own.dropped})
        staying = [own for rank, own in given.items() if rank in roster.staying]
        none = [Symptoms()]
        return Findings(notes, combined([*given.values()] or none), combined(staying or none))

    @staticmethod
    def merged(parts: Sequence[Findings]) -> Findings:
        """Combines the findings of all ranks of one replica."""
        notes = {rank: note for each in parts for rank, note in each.notes.items()}
        _, before, after = zip(*parts)
        return Findings(notes, combined(before), combined(after))

    @property
    def row(self) -> int:
        """The number of consecutive skipped steps that count towards stopping the run. It is reset
        to 0 when a faulty replica is dropped."""
        return 0 if self.before.dropped else self.before.row

    @property
    def loss_scale(self) -> float:
        """The loss scale from before the skipped steps, which is to be restored if their cause has
        been repaired or has left. It is 0 if the current scale should stay."""
        return self.before.scale if self.notes or self.after.good > _LATE_OUTCOMES else 0.0

    def sound_leader(self, roster: Roster) -> int:
        """Returns the rank from which to copy the script's state: the leader, or if that is faulty,
        the healthy peer with the most steps. State that a script derives from corrupt weights, such
        as their moving average, is corrupt too."""
        every, peers = roster.every, Peers(roster, 0, roster.leader)
        noted = {key for rank in self.notes for key in (every[rank].node, every[rank].nonce)}
        sound = [r for r in peers.givers if noted.isdisjoint((every[r].node, every[r].nonce))]
        if roster.leader in sound:
            return roster.leader
        return max(sound, key=lambda rank: (peers.calls(rank), rank), default=roster.leader)
