# SPDX-License-Identifier: Apache-2.0
"""Derives from the replicas' reports which of them are refused and which form the next group.

The Lighthouse sends all replicas the same list of reports, called a round. These functions are
deterministic, so all replicas reach the same decisions without a coordinator.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from ..._frameworks import MOST_STEPS_APART
from ._report import Report, digest
from ._retries import MOST_DOUBLINGS

MOST_REPLICAS = 64


class Plan(NamedTuple):
    """Describes a new group. Its first member hosts the TCPStore, and leaving members come last.

    Attributes:
        staying: the number of members that are not leaving.
        totals: the `total` of each member's current call of steps(), or 0 without one.
        doublings: how many times the timeout is doubled for this group.
        is_intact: whether the members already form one group that is still open.
        has_quorum: whether the plan comes from a Lighthouse quorum. If not, the group only hands
            state over and must not train.
        step: the highest step of any member.
    """

    key: str
    names: list[str]
    store: tuple[str, int]
    staying: int
    beacons: list[str]
    totals: list[int]
    doublings: int
    is_intact: bool
    has_quorum: bool
    step: int


def in_order(reports: Iterable[Report]) -> list[Report]:
    """Sorts reports into a new group's rank order: survivors in their previous order, then
    newcomers, then replicas that are leaving."""
    return sorted(reports, key=lambda r: (r.leaving, r.place is None, r.place or 0, r.name))


# Deciding which replicas are refused


def ruling_kind(reports: Sequence[Report]) -> str:
    """Returns the hash of the settings that prevail when replicas disagree.

    The settings with the most replicas that are training win. Ties are broken by the number of
    replicas that have ever joined, then by the number of all replicas, then by order in `reports`.
    """

    def weight(kind: str) -> tuple[int, int, int]:
        alike = [report for report in reports if report.kind == kind]
        return sum(bool(r.groups) for r in alike), sum(r.has_joined for r in alike), len(alike)

    return max(dict.fromkeys(report.kind for report in reports), key=weight)


def is_on_anothers_lighthouse(reports: Sequence[Report], strangers: Sequence[Report]) -> bool:
    """Returns whether replicas with another secret are training, and none with this one has."""
    return any(r.groups for r in strangers) and not any(r.has_joined or r.groups for r in reports)


def difference(own: Mapping[str, str], theirs: Mapping[str, str]) -> str:
    for what in {**own, **theirs}:
        if own.get(what) != theirs.get(what):
            return f"{what} is {own.get(what)} here and {theirs.get(what)} in the other replicas"
    return "its settings are not those of the other replicas"


def _other_total(newcomer: Report, model: Report) -> str | None:
    """Returns why the newcomer's steps() loop does not fit those of the replica `model`, or None.
    Totals may differ, as in a loop over epochs, unless one loop ends in the middle of the other."""
    if not newcomer.loops or any(newcomer.loops[0][1] == total for _, total in model.loops):
        return None
    start, total = newcomer.loops[0]
    for their_start, theirs in model.loops:
        if their_start < total < theirs or start < theirs < total:
            return f"the total of steps() is {total} here and {theirs} in the other replicas"
    return None


def refusals(reports: Sequence[Report]) -> dict[str, str]:
    """Maps the name of each newcomer that cannot join to the reason. All `reports` must come from
    replicas with equal settings."""
    votes = Counter(str(report.loops) for report in reports)
    model = max(reports, key=lambda r: (bool(r.groups), r.has_joined, votes[str(r.loops)]))
    admitted, found = [r for r in reports if r.has_joined or r.groups], {}
    for report in (r for r in reports if not (r.has_joined or r.groups)):
        full = next((r for r in (report, *admitted) if 0 < r.room <= len(admitted)), None)
        if reason := _other_total(report, model):
            found[report.name] = reason
        elif len(admitted) >= MOST_REPLICAS:
            found[report.name] = f"the run already has the most replicas, {MOST_REPLICAS}"
        elif full is not None:
            found[report.name] = (
                f"the limit on open files of the replica {full.name} allows only {full.room} "
                "replicas; raise it with ulimit -n"
            )
        else:
            admitted.append(report)
    return found


# Deciding which replicas form the next group


def missing_from(key: str, names: Sequence[str], reports: Sequence[Report]) -> list[str]:
    """The members of a group that the Lighthouse has dropped, or that have closed the group."""
    present = {report.name for report in reports if key in report.groups}
    return [name for name in names if name not in present]


def train_apart(reports: Sequence[Report]) -> bool:
    """Returns whether replicas are training in separate groups. That can happen if a second run
    started while the first was paused and a restarted Lighthouse had forgotten it."""
    keys = [{*r.groups} for r in reports if r.groups and not (r.finished or r.saves)]
    return bool(keys) and not set.intersection(*keys)


def has_missed_changes(report: Report, quorum_id: int) -> bool:
    """Returns whether the replica may have been absent from a quorum since its last round.

    Being dropped and returning raises the quorum id by at least two. A lower id means that the
    Lighthouse has restarted.
    """
    return report.has_joined and not 0 <= quorum_id - report.seen <= 1


def has_the_run(reports: Sequence[Report], quorum_id: int) -> bool:
    """Returns whether any replica in `reports` is known to belong to the run's latest group."""
    return any(r.current and not has_missed_changes(r, quorum_id) for r in reports)


def stores_key(reports: Sequence[Report], quorum_id: int) -> str:
    return digest([quorum_id, *((report.name, report.store) for report in reports)])


def _connected(reports: Sequence[Report]) -> list[Report]:
    """Removes replicas with failed connections until the rest can all reach each other.

    It removes newcomers first, then replicas with outdated state, then the replica with the most
    failed connections, and in a tie the last one in rank order.
    """
    kept = dict(enumerate(reports))
    recent = max((r.step for r in reports if r.has_joined), default=0) - MOST_STEPS_APART
    pairs = {frozenset((a, b)) for a in kept for b in kept if kept[a].unreachable >> b & 1}
    while counts := Counter(i for pair in pairs if len(pair) == 2 for i in pair):
        *_, worst = max(
            (not r.has_joined, r.step < recent, not r.current, counts[i], i)
            for i, r in kept.items()
            if i in counts
        )
        del kept[worst]
        pairs = {pair for pair in pairs if worst not in pair}
    return [*kept.values()]


def plan_of(members: Sequence[Report], has_quorum: bool) -> Plan:
    first = members[0]
    is_same = all(r.same_members for r in members)
    # A timeout without a lost or unreachable replica means that the link or the step is slow.
    is_slow = is_same and any(r.timed_out for r in members)
    is_slow = is_slow and not any(r.unreachable for r in members)
    return Plan(
        key=digest([(r.name, r.store, r.leaving, has_quorum and r.count) for r in members]),
        names=[r.name for r in members],
        store=(first.host, first.store),
        staying=sum(not r.leaving for r in members),
        beacons=[r.beacon for r in members],
        totals=[r.loops[-1][1] if r.loops else 0 for r in members],
        doublings=min(max(r.doublings for r in members) + is_slow, MOST_DOUBLINGS),
        is_intact=all(
            r.found_last_group and r.groups and r.groups == first.groups for r in members
        ),
        has_quorum=has_quorum,
        step=max(r.step for r in members),
    )


def plan_for(reports: Sequence[Report], quorum_id: int) -> Plan | None:
    """Returns the plan for the next group. Returns None until all replicas are waiting, have probed
    each other, and can rule out that another group is still training."""
    key = stores_key(reports, quorum_id)
    if not reports or any(not report.store or report.probed != key for report in reports):
        return None
    joined = [report for report in reports if report.has_joined]
    sure = any(not (r.may_be_outdated or has_missed_changes(r, quorum_id)) for r in joined)
    if not (sure or all(report.found_last_group for report in joined)):
        return None
    return plan_of(_connected(reports), has_quorum=True)
