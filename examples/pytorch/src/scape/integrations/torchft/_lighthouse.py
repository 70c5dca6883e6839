# SPDX-License-Identifier: Apache-2.0
"""One replica's calls to the Lighthouse: quorum requests (rounds), heartbeats and notes.

A round lists only the replicas that are present. But the Lighthouse's status page lists every name
that has ever sent a heartbeat, with the heartbeat's age. A heartbeat under a made-up name therefore
stores a note, which replicas that start later can read.

Until that heartbeat times out, the Lighthouse takes the note for a live replica, and delays any
round from which a member is missing. So notes are sent only right after a round or when a replica
exits, when the missing member's own heartbeat would cause the same delay.

The Lighthouse admits anyone, so reports and notes are signed with the job's secret.

torchft does not document the page's format. A replica therefore trusts the page only if it finds
its own heartbeat there in the expected format. It uses its real name for this test, because a
made-up one would delay the next round.
"""

import hmac
import json
import re
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from datetime import timedelta
from http.client import HTTPConnection, HTTPException
from typing import Any, NamedTuple

from torchft.coordination import LighthouseClient

from ..._frameworks import MOST_STEPS_APART, trust
from . import _roster as roster
from . import network
from ._report import FORMAT, HOST, Report, decode

# The timeout of one call to the Lighthouse. It is short so that the calling thread can stop soon.
CALL = timedelta(seconds=2)
# A quorum request's timeout is extended by this many rate-limited polling periods.
CALL_PERIODS = 8
# A further extension for a request that may yield a new group. It outlasts the other replicas'
# connection probes.
PLAN_SECONDS = 15.0
# The limit on the Lighthouse's outgoing traffic for rounds, over all replicas.
BYTES_PER_SECOND = 6e6 / 8
FRAMING_BYTES = 65  # The estimated size of a report's signature and protocol overhead.
NOTE_SECONDS = 2.0  # The interval at which a replica resends the note about its group.
LONGEST_PAGE = 1 << 26

_COUNT = r"(\d{1,19})"
_BEACON = rf"{HOST},\d{{1,5}},\d{{1,5}}"
_SEEN = r": seen (\d+(?:\.\d+)?)s ago"
_SIGNED = r"scape ([0-9a-f]+) "
_GROUP = re.compile(rf"{_SIGNED}(group {_COUNT} {_COUNT}((?: {_BEACON})+)){_SEEN}")
_FAREWELL = re.compile(rf"{_SIGNED}(left ({_BEACON}) {_COUNT}): seen")
_PROOF = "proof"  # The key of a report's signature in a participant's `data`.


class Round(NamedTuple):
    """The Lighthouse's answer to one quorum request. `reports` has the replicas' well-formed
    reports, in the rank order that a new group would have. `strangers` has those that are not
    signed with this replica's secret."""

    reports: list[Report]
    quorum_id: int
    strangers: list[Report]


class Notes(NamedTuple):
    """What the Lighthouse's status page records about the run's latest group.

    Attributes:
        group: the beacon addresses of the members; empty if no group is recorded.
        age: the seconds since the group was last reported to have all its members.
        left: maps each member that has exited to the step that it could save, or to 0.
        step: the step at which the group was formed.
    """

    group: list[str]
    age: float
    left: dict[str, int]
    step: int

    def lacks(self, reports: Sequence[Report]) -> bool:
        """Returns whether a group is recorded and contains none of the replicas in `reports`."""
        return bool(self.group) and {report.beacon for report in reports}.isdisjoint(self.group)

    def is_behind(self, reports: Sequence[Report]) -> bool:
        """Returns whether the recorded group belongs to a second run that, as far as is known, has
        taken fewer steps than one of the replicas in `reports`."""
        # Allow the margin twice: a failure leaves replicas up to MOST_STEPS_APART steps apart, and
        # the following regroup can roll back as many.
        reached = max([self.step, *self.left.values()]) + 2 * MOST_STEPS_APART
        return self.lacks(reports) and any(r.has_joined and r.step > reached for r in reports)


def _proof(secret: trust.Secret, *said: object) -> str:
    return secret.sign("lighthouse", json.dumps(said, sort_keys=True)).hex()


def _is_proved(proof: object, secret: trust.Secret, *said: object) -> bool:
    return hmac.compare_digest(ascii(proof), ascii(_proof(secret, *said)))


def signed_report(name: str, values: object, secret: trust.Secret) -> dict[str, Any]:
    return {FORMAT: values, _PROOF: _proof(secret, name, values)}


def signed_note(text: str, secret: trust.Secret) -> str:
    return f"scape {_proof(secret, text)} {text}"


def round_of(participants: Sequence[Any], quorum_id: int, secret: trust.Secret) -> Round:
    data = {p.replica_id: p.data for p in participants if isinstance(p.data, dict)}
    reports, strangers = list[Report](), list[Report]()
    for name, each in data.items():
        if report := decode(name, values := each.get(FORMAT)):
            is_ours = _is_proved(each.get(_PROOF), secret, name, values)
            (reports if is_ours else strangers).append(report)
    return Round(roster.in_order(reports), quorum_id, strangers)


def notes_in(page: str, secret: trust.Secret) -> Notes:
    def proved(pattern: re.Pattern[str]) -> list[list[str]]:
        every = pattern.findall(page)
        return [rest for proof, text, *rest in every if _is_proved(proof, secret, text)]

    found = proved(_GROUP)
    groups = ((-int(formed), float(age), int(step), who) for formed, step, who, age in found)
    _, age, step, beacons = min(groups, default=(0, 0.0, 0, ""))
    group = beacons.split()
    left = {beacon: int(saved) for beacon, saved in proved(_FAREWELL) if beacon in group}
    return Notes(group, age, left, step)


def _size(report: Report) -> int:
    return len(report.name) + len(json.dumps(report.encode())) + FRAMING_BYTES


class Lighthouse:
    """A client of torchft's Lighthouse. Any thread may call its methods.

    Attributes:
        outages: how often the connection has failed, as it does when the Lighthouse restarts.
    """

    def __init__(self, url: str, secret: trust.Secret, timeout: float) -> None:
        self._url, self._secret, self.outages = url, secret, 0
        self._client: Any = None
        self._asking: Any = None  # The client with a pending quorum request, if any.
        # Stay well below `timeout`, because the lease runs from the start of a request.
        self._plan_seconds = min(PLAN_SECONDS, timeout / 4)
        # The name sent with the last quorum request, which the Lighthouse lists as a heartbeat.
        self._name = ""
        self._sizes, self._answered = list[int](), 0.0
        self._milliseconds = 0  # The time of the last round, by the Lighthouse's clock.
        self._key, self._note, self._next_note = "", "", 0.0
        deadline = time.monotonic() + timeout
        # Connect in several short calls, because Ctrl-C cannot interrupt a call.
        while self._client is None:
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
        """Returns the seconds to wait before the next request, to stay within BYTES_PER_SECOND."""
        return self._answered + self._period(own) - time.monotonic()

    def round(self, own: Report) -> Round:
        """Sends this replica's report and returns the reports of the whole quorum. Raises
        TimeoutError if no quorum forms, and RuntimeError if the Lighthouse is unreachable."""
        try:
            if (client := self._client) is None:
                client = self._client = LighthouseClient(self._url, CALL)
            patience = CALL + timedelta(seconds=CALL_PERIODS * self._period(own))
            if own.store and own.probed:
                # Wait longer, because the Lighthouse still uses the report of a request that has
                # timed out. The others would then form a group that this replica never hears of.
                patience += timedelta(seconds=self._plan_seconds)
            self._asking = client
            data = signed_report(own.name, own.encode(), self._secret)
            quorum = client.quorum(own.name, patience, data=data)
        except RuntimeError:
            self._note_outage()
            raise
        finally:
            self._asking = None
        self._name = own.name
        found = round_of(quorum.participants, quorum.quorum_id, self._secret)
        self._sizes, self._answered = [*map(_size, found.reports)], time.monotonic()
        self._milliseconds = quorum.created.seconds * 1000 + quorum.created.nanos // 10**6
        return found

    def beat(self, name: str) -> None:
        if (client := self._client or self._asking) is not None:
            try:
                client.heartbeat(name, CALL)
            except (RuntimeError, TimeoutError):
                self._note_outage()
                # Reconnect in the next round, since TCP takes minutes to give up a dead connection.
                self._client = None

    def note_group(self, plan: roster.Plan) -> None:
        """Records the group's members on the Lighthouse. The note includes the time when the group
        was formed, because a replica that was suspended may resend the note of an old group."""
        if plan.key != self._key:
            self._key, self._next_note = plan.key, 0.0
            text = f"group {self._milliseconds} {plan.step} {' '.join(plan.beacons)}"
            self._note = signed_note(text, self._secret)
        if time.monotonic() >= self._next_note:
            self._next_note = time.monotonic() + NOTE_SECONDS
            self.beat(self._note)

    def note_farewell(self, beacon: str, step: int) -> None:
        if self._note:
            self.beat(signed_note(f"left {beacon} {step}", self._secret))

    def notes(self) -> Notes | None:
        """Reads the notes from the status page, or returns None if it cannot be fetched or parsed.
        Call it only after round(), since the page must list this replica's heartbeat."""
        connection = HTTPConnection(*network.endpoint_of(self._url), CALL.total_seconds())
        with suppress(OSError, HTTPException), closing(connection):
            connection.request("GET", "/status")
            if (response := connection.getresponse()).status == 200:
                page = response.read(LONGEST_PAGE).decode(errors="replace")
                if re.search(re.escape(self._name) + _SEEN, page):
                    return notes_in(page, self._secret)
        return None

    def close(self) -> None:
        self._client = None

    def _note_outage(self) -> None:
        self.outages, self._next_note = self.outages + 1, 0.0
