# SPDX-License-Identifier: Apache-2.0
"""One replica's calls to the Lighthouse: rounds, heartbeats and notes.

A round shows only who is there. But the Lighthouse's status page lists every name that has ever
sent a heartbeat, with its age, so a heartbeat under a made-up name leaves a note for those who come
later. Until it is overdue, a note delays a round that lacks a member. Notes therefore follow a
round or end a replica, when that member's own heartbeat delays the round as long.

The page's wording is no interface of torchft. So a page counts only if the reader finds its own
heartbeat there, in the form of a note. A made-up name for that test would delay the next round.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from datetime import timedelta
from http.client import HTTPConnection, HTTPException
from typing import Any, NamedTuple

from torchft.coordination import LighthouseClient

from ..._host import MOST_STEPS_APART
from . import _roster as roster
from . import network
from ._report import FORMAT, HOST, Report, decode

CALL = timedelta(seconds=2)  # after which a call is repeated, or the thread can end
CALL_PERIODS = 8  # of the rounds, which the call for one takes at most on top
PLAN_SECONDS = 15.0  # on top for a round that may give a plan; longer than the others' probes
BYTES_PER_SECOND = 6e6 / 8  # that the rounds may take of the Lighthouse's link
FRAMING_BYTES = 20  # around a report
NOTE_SECONDS = 2.0  # between the notes of one group
LONGEST_PAGE = 1 << 26

_COUNT = r"(\d{1,19})"
_BEACON = rf"{HOST},\d{{1,5}},\d{{1,5}}"
_SEEN = r": seen (\d+(?:\.\d+)?)s ago"
_GROUP = re.compile(rf"scape group {_COUNT} {_COUNT}((?: {_BEACON})+){_SEEN}")
_FAREWELL = re.compile(rf"scape left ({_BEACON}) {_COUNT}: seen")


class Round(NamedTuple):
    """`reports` are in the order of a new group, and lack those that are malformed."""

    reports: list[Report]
    quorum_id: int
    has_other_version: bool


class Notes(NamedTuple):
    """The beacons of the latest group, if any, and the seconds since it was last complete.

    Attributes:
        left: those that have ended, with the step that they could save, or 0.
        step: at which the group was formed.
    """

    group: list[str]
    age: float
    left: dict[str, int]
    step: int

    def lacks(self, reports: Sequence[Report]) -> bool:
        """Whether a group has formed without any of these."""
        return bool(self.group) and {report.beacon for report in reports}.isdisjoint(self.group)

    def is_behind(self, reports: Sequence[Report]) -> bool:
        """Whether the group is of a second run, which is not known to have caught up with these."""
        # A failure leaves replicas apart, and the change after it goes back.
        reached = max([self.step, *self.left.values()]) + 2 * MOST_STEPS_APART
        return self.lacks(reports) and any(r.has_joined and r.step > reached for r in reports)


def round_of(participants: Sequence[Any], quorum_id: int) -> Round:
    data = {p.replica_id: p.data for p in participants if isinstance(p.data, dict)}
    reports = (decode(name, each.get(FORMAT)) for name, each in data.items())
    earlier = ((name, each.get("scape 1")) for name, each in data.items())
    is_mixed = any(isinstance(old, dict) and old.get("name") == name for name, old in earlier)
    return Round(roster.in_order(filter(None, reports)), quorum_id, is_mixed)


def notes_in(page: str) -> Notes:
    found = _GROUP.findall(page)
    groups = ((-int(formed), float(age), int(step), who) for formed, step, who, age in found)
    _, age, step, beacons = min(groups, default=(0, 0.0, 0, ""))
    group = beacons.split()
    left = {beacon: int(saved) for beacon, saved in _FAREWELL.findall(page) if beacon in group}
    return Notes(group, age, left, step)


def _size(report: Report) -> int:
    return len(report.name) + len(json.dumps(report.encode())) + FRAMING_BYTES


class Lighthouse:
    """Any thread may call it.

    Attributes:
        outages: how often the connection has failed, as it does when the Lighthouse restarts.
    """

    def __init__(self, url: str, timeout: float) -> None:
        self._url, self.outages = url, 0
        self._client: Any = None
        self._asking: Any = None  # the client that waits for a round
        self._plan_seconds = min(PLAN_SECONDS, timeout / 4)  # the lease counts from the call
        self._name = ""  # of the last round, which the Lighthouse counts as a heartbeat
        self._sizes, self._answered = list[int](), 0.0
        self._milliseconds = 0  # of the last round, by the Lighthouse's clock
        self._key, self._note, self._next_note = "", "", 0.0
        deadline = time.monotonic() + timeout
        while self._client is None:  # in short calls, since Ctrl-C does not end one
            try:
                self._client = LighthouseClient(url, min(CALL, timedelta(seconds=timeout)))
            except RuntimeError as error:
                if time.monotonic() >= deadline:
                    what = f"no Lighthouse at {url} within the timeout of {timeout:g} s"
                    raise ConnectionError(f"scape: {what}") from error

    def _period(self, own: Report) -> float:
        count = len(self._sizes)
        return count * max(sum(self._sizes), count * _size(own)) / BYTES_PER_SECOND

    def pause_before(self, own: Report) -> float:
        """The seconds until the next round is within BYTES_PER_SECOND."""
        return self._answered + self._period(own) - time.monotonic()

    def round(self, own: Report) -> Round:
        """Raises TimeoutError without a quorum, and RuntimeError without a Lighthouse."""
        try:
            if (client := self._client) is None:
                client = self._client = LighthouseClient(self._url, CALL)
            patience = CALL + timedelta(seconds=CALL_PERIODS * self._period(own))
            if own.store and own.probed:
                # The report of a call that has ended still counts. The others would follow a plan
                # that this replica never hears of.
                patience += timedelta(seconds=self._plan_seconds)
            self._asking = client
            quorum = client.quorum(own.name, patience, data={FORMAT: own.encode()})
        except RuntimeError:
            self._note_outage()
            raise
        finally:
            self._asking = None
        self._name = own.name
        found = round_of(quorum.participants, quorum.quorum_id)
        self._sizes, self._answered = [*map(_size, found.reports)], time.monotonic()
        self._milliseconds = quorum.created.seconds * 1000 + quorum.created.nanos // 10**6
        return found

    def beat(self, name: str) -> None:
        if (client := self._client or self._asking) is not None:
            try:
                client.heartbeat(name, CALL)
            except (RuntimeError, TimeoutError):
                self._note_outage()
                self._client = None  # TCP takes minutes to give up a connection

    def note_group(self, plan: roster.Plan) -> None:
        """The note says when the group was formed, since a replica that wakes may repeat it."""
        if plan.key != self._key:
            self._key, self._next_note = plan.key, 0.0
            self._note = f"scape group {self._milliseconds} {plan.step} {' '.join(plan.beacons)}"
        if time.monotonic() >= self._next_note:
            self._next_note = time.monotonic() + NOTE_SECONDS
            self.beat(self._note)

    def note_farewell(self, beacon: str, step: int) -> None:
        if self._note:
            self.beat(f"scape left {beacon} {step}")

    def notes(self) -> Notes | None:
        """Call it after a round. Returns None if the status page cannot be read or understood."""
        connection = HTTPConnection(*network.endpoint_of(self._url), CALL.total_seconds())
        with suppress(OSError, HTTPException), closing(connection):
            connection.request("GET", "/status")
            if (response := connection.getresponse()).status == 200:
                page = response.read(LONGEST_PAGE).decode(errors="replace")
                if re.search(re.escape(self._name) + _SEEN, page):
                    return notes_in(page)
        return None

    def close(self) -> None:
        self._client = None

    def _note_outage(self) -> None:
        self.outages, self._next_note = self.outages + 1, 0.0
