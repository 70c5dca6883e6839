# SPDX-License-Identifier: Apache-2.0
"""The threads by which a replica's first rank stays in touch with the Lighthouse.

One asks for round after round, and acts on each. The other sends heartbeats while a round is late,
and ends the training when the rounds stay out. The training itself never waits for either.
"""

from __future__ import annotations

import copy
import logging
import secrets
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, NamedTuple

from torchft.coordination import LighthouseClient

from ... import _host
from . import network, roster
from .roster import Plan, Report

POLL_SECONDS = 0.2  # between the rounds of a replica that trains
BEAT_SECONDS = 0.1
CALL = timedelta(seconds=2)  # after which a call is repeated, or the thread can end

log = logging.getLogger("scape")


class Offer(NamedTuple):
    """A plan that has this replica, as its `place`-th member. Offers have rising numbers."""

    number: int
    plan: Plan
    place: int


class Ended(NamedTuple):
    """No offer will come. Without an error, the others have finished the run, as this one has."""

    error: Exception | None = None


class _Group(NamedTuple):
    offer: Offer
    lifeline: _host.Lifeline
    server: object  # of its store


class Delegate:
    """Speaks for one replica.

    Attributes:
        wants_change: whether any replica waits for a new group.
    """

    def __init__(
        self,
        lighthouse: str,
        address: str,
        kind: dict[str, str],
        timeout: float,
        on_cut: Callable[[int], None],
    ) -> None:
        """`on_cut` gets the number of an offer whose group has ended, with all before it."""
        self._lighthouse, self._address, self._timeout = lighthouse, address, timeout
        self._on_cut = on_cut
        # The earlier of two newcomers sorts first.
        self._report = Report(f"{time.time_ns() // 10**6:x}-{secrets.token_hex(3)}@{address}", kind)
        self.wants_change = False
        self._groups: list[_Group] = []
        self._server: Any = None
        self._answer: Offer | Ended | None = None
        self._crash: Ended | None = None
        self._offers, self._last, self._finishers = 0, list[str](), set[str]()
        self._is_done = self._is_awaited = self._is_asking = self._has_news = False
        self._unsure_until = self._aside_until = 0.0
        self._aside_seconds = timeout
        self._changed, self._closed = threading.Condition(), threading.Event()
        try:
            self._client: Any = LighthouseClient(lighthouse, timedelta(seconds=timeout))
        except RuntimeError as error:
            raise ConnectionError(f"scape: no Lighthouse at {lighthouse} ({error})") from error
        self._heard = self._alive = time.monotonic()
        self._threads = [
            threading.Thread(target=target, name="scape-lighthouse", daemon=True)
            for target in (self._poll, self._beat)
        ]

    # For the thread that trains

    def note_step(self) -> None:
        """The lease is also checked here, for a process that has just woken."""
        self._alive = time.monotonic()
        if self._alive - self._heard > self._timeout:
            self._check_lease()

    def ask(self, failed: bool, leaving: bool, done: bool) -> None:
        """Begins to wait for a new group. `done`: this replica has taken the last step."""
        server = network.new_store(self._address)
        with self._changed:
            if failed:
                self._cut(self._offers, "a step or a change of members has failed")
            report = self._report
            report.store, report.leaving = [self._address, server.port], leaving
            report.finished, report.probed, report.unreachable = False, "", []
            self._server, self._answer, self._is_done = server, None, done
            self._announce()
        for thread in self._threads:
            if thread.ident is None:
                thread.start()

    def answer(self, seconds: float) -> Offer | Ended | None:
        with self._changed:
            self._changed.wait_for(lambda: self._answer is not None, seconds)
            return self._crash or self._answer

    def lifeline(self, offer: Offer) -> _host.Lifeline:
        with self._changed:
            for group in self._groups:
                if group.offer.number == offer.number:
                    return group.lifeline
        (ended := _host.Lifeline()).cut("a member has gone before it was made")
        return ended

    def joined(self, offer: Offer, places: list[int]) -> None:
        """These members of the plan go on, and the others have left or are refused."""
        with self._changed:
            self._cut(offer.number - 1, "a new group has replaced it")
            self._last = [offer.plan.names[place] for place in places]
            self._report.place, self._aside_seconds = places.index(offer.place), self._timeout
            offer = offer._replace(plan=offer.plan._replace(names=self._last))
            self._groups = [group._replace(offer=offer) for group in self._groups]
        self.note_step()

    def set_finished(self, finished: bool) -> None:
        with self._changed:
            self._report.finished = finished
            self._announce()

    def close(self) -> None:
        """The Lighthouse has no farewell, and drops this replica when its heartbeat is overdue."""
        self._closed.set()
        with self._changed:
            self._cut(self._offers, "this replica has left")
            self._announce()
        for thread in self._threads:
            if thread.ident is not None:
                thread.join()
        self._client = self._server = None

    # With the lock held

    def _announce(self) -> None:
        self._has_news = True
        self._changed.notify_all()

    def _cut(self, number: int, reason: str) -> None:
        ended = [group for group in self._groups if group.offer.number <= number]
        self._groups = self._groups[len(ended) :]
        for group in ended:
            group.lifeline.cut(reason)
        if ended:
            self._on_cut(ended[-1].offer.number)
            self._announce()

    def _hangs(self) -> bool:
        """Whether the others have waited too long for the thread that trains."""
        is_busy = self._report.store is None and not self._report.finished
        is_late = time.monotonic() - self._alive > self._timeout
        return is_busy and is_late and (self._is_awaited or not self._groups)

    def _next_report(self) -> Report:
        for group in [*self._groups]:
            if group.lifeline.reason is not None:
                self._cut(group.offer.number, group.lifeline.reason)
        report, now = self._report, time.monotonic()
        report.count += 1
        report.groups = [group.offer.plan.key for group in self._groups]
        report.last = self._last if report.store else []
        report.unsure, report.aside = now < self._unsure_until, now < self._aside_until
        self._has_news = False
        return copy.deepcopy(report)

    def _watch_groups(self, reports: list[Report], own: Report) -> None:
        for group in [*self._groups]:
            plan = group.offer.plan
            if missing := roster.missing_from(plan.key, plan.names, reports):
                self._cut(group.offer.number, f"the replica {missing[0]} is gone from it")
        waiting = {report.name for report in reports if report.store and not report.aside}
        self.wants_change = bool(waiting)
        members = self._groups[-1].offer.plan.names if self._groups else []
        self._is_awaited = not waiting.isdisjoint(members)
        if self._groups and own.groups:
            self._unsure_until = 0

    def _has_ended(self, reports: list[Report]) -> bool:
        """Finished replicas may yet go on, so only their exit ends a newcomer's wait."""
        if finishers := {report.name for report in reports if report.finished}:
            self._finishers = finishers
            return self._is_done
        if self._finishers & {report.name for report in reports}:
            self._finishers = set()
        return bool(self._finishers)

    def _settle(self, answer: Offer | Ended) -> None:
        self._answer, self._report.store, self._server = answer, None, None
        self._alive, self._is_awaited, self.wants_change = time.monotonic(), False, False
        self._announce()

    def _follow(self, plan: Plan) -> None:
        if self._report.name in plan.names:
            self._offers += 1
            offer = Offer(self._offers, plan, plan.names.index(self._report.name))
            server = self._server if offer.place == 0 else None
            self._groups.append(_Group(offer, _host.Lifeline(), server))
            self._settle(offer)
            return
        log.warning(
            "scape: this replica (%s) and some of %s cannot reach each other. They go on without "
            "it, and it tries again in %g s",
            *(self._address, ", ".join(plan.names), self._aside_seconds),
        )
        self._cut(self._offers, "the others go on without this replica")
        self._aside_until = time.monotonic() + self._aside_seconds
        self._unsure_until = self._aside_until + self._timeout
        self._aside_seconds *= 2  # each try holds the others up
        self._report.probed = ""

    def _take(self, own: Report, reports: list[Report], quorum_id: int) -> list[Report]:
        """Acts on a round. Returns the replicas that this one should try to reach."""
        if roster.has_missed_changes(own, quorum_id):
            self._unsure_until = max(self._unsure_until, time.monotonic() + self._timeout)
        self._report.seen = quorum_id
        kind = roster.ruling_kind(reports)
        alike = [report for report in reports if report.kind == own.kind]
        self._watch_groups(alike, own)
        has_ended = self._has_ended(alike)
        if own.store is None or own.store != self._report.store:
            return []
        candidates = [report for report in alike if not report.aside]
        if why := roster.difference(own.kind, kind):
            self._settle(Ended(ValueError(f"scape: this replica is refused: {why}")))
        elif has_ended:
            late = RuntimeError("scape: the others have finished the run without this replica")
            self._settle(Ended(None if self._is_done else late))
        elif own.aside or not all(report.store for report in candidates):
            pass
        elif own.probed != roster.stores_key(candidates):
            return candidates
        elif plan := roster.plan_for(candidates, quorum_id):
            self._follow(plan)
        elif any(report.probed != own.probed for report in candidates):
            self._has_news = True  # the next round will have them
        return []

    # The threads

    def _check_lease(self) -> None:
        with self._changed:
            if time.monotonic() - self._heard > self._timeout:
                reason = f"the Lighthouse has given no quorum for {self._timeout:g} s"
                self._cut(self._offers, reason)

    def _round(self) -> None:
        with self._changed:
            if self._hangs():
                self._cut(self._offers, f"this replica has taken no step for {self._timeout:g} s")
                return
            own = self._next_report()
        if (client := self._client) is None:
            client = self._client = LighthouseClient(self._lighthouse, CALL)
        asked, self._is_asking = time.monotonic(), True
        try:
            quorum = client.quorum(own.name, CALL, data=own.as_data())
        except TimeoutError:
            self._has_news = time.monotonic() - asked > POLL_SECONDS
            return
        finally:
            self._is_asking = False
        reports = roster.reports_in(quorum.participants)
        if own not in reports:  # an earlier call has overtaken this one
            return
        self._check_lease()
        with self._changed:
            self._heard = asked
            others = [] if self._closed.is_set() else self._take(own, reports, quorum.quorum_id)
        if others:
            self._probe(others)

    def _probe(self, reports: list[Report]) -> None:
        self._is_asking = True
        stores = {r.name: r.store for r in reports if r.store and r.name != self._report.name}
        unreachable = network.unreachable(stores)
        self._is_asking = False
        with self._changed:
            self._report.probed, self._report.unreachable = roster.stores_key(reports), unreachable
            self._has_news = True

    def _poll(self) -> None:
        try:
            while not self._closed.is_set():
                try:
                    self._round()
                except RuntimeError:  # the Lighthouse is out of reach
                    self._closed.wait(BEAT_SECONDS)
                with self._changed:
                    self._changed.wait_for(self._is_due, POLL_SECONDS)
        except Exception as error:
            reason = f"the thread that asks the Lighthouse has raised {error!r}"
            with self._changed:
                self._cut(self._offers, reason)
                self._crash = Ended(RuntimeError(f"scape: {reason}"))
            raise

    def _is_due(self) -> bool:
        return self._has_news or self._closed.is_set()

    def _beat(self) -> None:
        while not self._closed.wait(BEAT_SECONDS):
            self._check_lease()
            if self._is_asking and (client := self._client) is not None:
                with suppress(RuntimeError, TimeoutError):
                    client.heartbeat(self._report.name, CALL)
                    continue
                self._client = None  # TCP takes minutes to give up a connection
