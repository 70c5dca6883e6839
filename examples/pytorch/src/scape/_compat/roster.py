# SPDX-License-Identifier: Apache-2.0
"""The Lighthouse's reports in their first format, and what followed from them."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

FORMAT = "scape 1"  # the key of a report in a participant's data


@dataclass
class Report:
    """One replica's state.

    Attributes:
        kind: what must be equal in all replicas, by its name in a message.
        count: of its reports, which makes each round's list unique.
        groups: the keys of its open groups.
        place: its rank in the last group that it has joined, or None for a newcomer.
        finished: whether all of its group have taken their last step.
        store: the host and port of a new store, if and only if it waits for a new group.
        last: the members of that last group.
        seen: the quorum id of its last round. The Lighthouse counts changes of members with it.
        unsure: whether it has missed changes so recently that others may still train without it.
        probed: the stores_key() of those that it has tried to reach, and `unreachable` their names.
        aside: whether it stays out of new groups for a while.
    """

    name: str
    kind: dict[str, str]
    count: int = 0
    groups: list[str] = field(default_factory=list)
    place: int | None = None
    finished: bool = False
    store: list[Any] | None = None
    leaving: bool = False
    last: list[str] = field(default_factory=list)
    seen: int = 0
    unsure: bool = False
    probed: str = ""
    unreachable: list[str] = field(default_factory=list)
    aside: bool = False

    def as_data(self) -> dict[Any, Any]:
        """Leaves out defaults, since each round sends every report to every replica."""
        defaults = asdict(Report("", {}))
        return {FORMAT: {key: x for key, x in asdict(self).items() if x != defaults[key]}}


class Plan(NamedTuple):
    """A new group. Those that leave are its last members, and its first one has its store."""

    key: str
    names: list[str]
    store: tuple[str, int]
    staying: int


def reports_in(participants: Sequence[Any]) -> list[Report]:
    """Returns the reports in the order of a new group, in which survivors keep their order."""
    reports = [Report(**p.data[FORMAT]) for p in participants if p.data and FORMAT in p.data]
    return sorted(reports, key=lambda r: (r.leaving, r.place is None, r.place or 0, r.name))


def _digest(value: object) -> str:
    return hashlib.blake2b(repr(value).encode(), digest_size=8).hexdigest()


def ruling_kind(reports: Sequence[Report]) -> dict[str, str]:
    """The majority decides: of replicas that train, then have trained, then all. Else the first."""

    def weight(report: Report) -> tuple[int, int, int]:
        alike = [other for other in reports if other.kind == report.kind]
        joined = sum(other.place is not None for other in alike)
        return sum(bool(other.groups) for other in alike), joined, len(alike)

    kinds = {repr(sorted(report.kind.items())): report for report in reversed(reports)}
    return max(sorted(kinds.values(), key=reports.index), key=weight).kind


def difference(own: Mapping[str, str], theirs: Mapping[str, str]) -> str | None:
    for what, value in own.items():
        if value != theirs.get(what):
            return f"{what} is {value} here and {theirs.get(what)} in the other replicas"
    return None


def missing_from(key: str, names: Sequence[str], reports: Sequence[Report]) -> list[str]:
    """The members of a group that the Lighthouse has dropped, or that have closed the group."""
    present = {report.name for report in reports if key in report.groups}
    return [name for name in names if name not in present]


def has_missed_changes(report: Report, quorum_id: int) -> bool:
    """Being dropped and coming back are two changes. A restarted Lighthouse counts anew."""
    return report.place is not None and not 0 <= quorum_id - report.seen <= 1


def stores_key(reports: Sequence[Report]) -> str:
    return _digest([(report.name, report.store) for report in reports])


def _connected(reports: Sequence[Report]) -> list[Report]:
    """Leaves replicas out until the rest all reach each other: newcomers first, then the one that
    reaches the fewest, then the last."""
    kept = {report.name: report for report in reports}
    while True:
        pairs = {frozenset((a, b)) for a in kept for b in kept[a].unreachable if b in kept}
        counts = Counter(name for pair in pairs for name in pair)
        if not counts:
            return [*kept.values()]
        involved = (name for name in reversed(kept) if name in counts)
        del kept[max(involved, key=lambda name: (kept[name].place is None, counts[name]))]


def plan_for(reports: Sequence[Report], quorum_id: int) -> Plan | None:
    """None until all wait, have tried to reach each other, and know that nobody else trains."""
    key = stores_key(reports)
    if not reports or any(report.store is None or report.probed != key for report in reports):
        return None
    joined, present = [r for r in reports if r.place is not None], {r.name for r in reports}
    sure = any(not (r.unsure or has_missed_changes(r, quorum_id)) for r in joined)
    if not (sure or all(present.issuperset(report.last) for report in joined)):
        return None
    members = _connected(reports)
    host, port = members[0].store or ("", 0)
    key = _digest([(report.name, report.count) for report in members])
    staying = sum(not report.leaving for report in members)
    return Plan(key, [report.name for report in members], (host, port), staying)
