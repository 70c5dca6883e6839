# SPDX-License-Identifier: Apache-2.0
"""Lets a replica hand its state over and leave when the Lighthouse gives no quorum, because it is
down or there are fewer than --min_replicas.

The leaving replica collects the reports of its last group directly from the members' beacons. It
then sends the whole list to each member, as the Lighthouse would. The resulting group only takes
over the state or saves it, and never trains.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from ..._frameworks import trust
from . import _beacon, network
from . import _roster as roster
from ._lighthouse import Lighthouse
from ._report import Report, decode


def pack(reports: Iterable[Report]) -> dict[str, Any]:
    return {report.name: report.encode() for report in reports}


def unpack(message: object) -> list[Report]:
    entries = message.items() if isinstance(message, dict) else ()
    return roster.in_order(filter(None, (decode(*entry) for entry in entries)))


def _tell(beacons: Sequence[str], secret: trust.Secret, reports: Sequence[Report]) -> list[Report]:
    answers = network.at_once(lambda each: _beacon.ask(each, secret, pack(reports)), beacons)
    return roster.in_order(report for answer in answers for report in unpack(answer))


def collect(beacons: Sequence[str], names: Sequence[str], secret: trust.Secret) -> list[Report]:
    return [report for report in _tell(beacons, secret, []) if report.name in names]


def is_outdated(members: Sequence[Report], lighthouse: Lighthouse) -> bool:
    """Returns whether the run is known to have continued without `members`. Their state is then
    stale, and they must not save it."""
    notes = lighthouse.notes()
    return bool(notes and notes.lacks(members) and not notes.is_behind(members))


def propose(members: Sequence[Report], secret: trust.Secret) -> bool:
    """Sends the reports to all `members`, and returns whether all accept the resulting plan."""
    plan = roster.plan_of(members, has_quorum=False)
    return not roster.missing_from(plan.key, plan.names, _tell(plan.beacons, secret, members))
