# SPDX-License-Identifier: Apache-2.0
"""The background threads through which a replica's rank 0 talks to the Lighthouse.

The polling thread requests one quorum after another. Each answer, called a round, has the reports
of all replicas. The heartbeat thread sends heartbeats while a request is pending. It also closes
the process groups when the lease expires, that is, when no round has arrived for `timeout` seconds.
Training steps never wait for the Lighthouse. See "Membership" in docs/architecture.md.
"""

import copy
import secrets
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from ... import _frameworks
from ..._frameworks import guarded_store, log
from . import _handover, network
from . import _roster as roster
from ._beacon import Beacon
from ._lighthouse import Lighthouse, Round
from ._lookout import RETURN_SECONDS, Lookout
from ._report import Report, digest
from ._retries import MOST_TRIES, Retries
from ._roster import Plan

# The pause between two quorum requests, unless the replica has something new to report.
POLL_SECONDS = 0.2
BEAT_SECONDS = 0.1
# How long a leaving replica waits for a quorum before it hands its state over without one. This
# exceeds the Lighthouse's default heartbeat timeout.
QUORUM_SECONDS = 6.0
SECRET_NAMES = f"{_frameworks.trust.SECRET} or {_frameworks.trust.JOB}"


class Offer(NamedTuple):
    """A plan for a new group that includes this replica, at index `place` of its members. `number`
    counts the offers that this replica has received."""

    number: int
    plan: Plan
    place: int


class Ended(NamedTuple):
    """The answer that this replica will get no new group. `error` says why, or is None if this
    replica and the others have all finished the run."""

    error: Exception | None = None


def _failure(reason: str) -> Ended:
    return Ended(RuntimeError(f"scape: {reason}"))


class _Group(NamedTuple):
    offer: Offer
    lifeline: _frameworks.Lifeline
    server: object  # Keeps the group's store alive, if this replica hosts it.


class Delegate:
    """Runs the membership protocol on behalf of one replica, on that replica's rank 0.

    Attributes:
        wants_change: whether a regroup is needed, because some replica is waiting for a new group
            or is training in a separate group.
    """

    def __init__(
        self,
        lighthouse: str,
        address: str,
        secret: _frameworks.trust.Secret,
        kind: dict[str, str],
        timeout: float,
        on_cut: Callable[[int], None],
        room: int = 0,
    ) -> None:
        """Connects to the Lighthouse. The threads start with the first ask().

        Args:
            kind: the settings that must be equal on all replicas, by name.
            on_cut: called with an offer's number once its group and all earlier ones are closed.
            room: the most replicas that the limit on open files allows, or 0 if it is no concern.
        """
        self._address, self._facts, self._timeout, self._on_cut = address, kind, timeout, on_cut
        self._secret, self._lighthouse = secret, Lighthouse(lighthouse, secret, timeout)
        self._lookout, self._retries = Lookout(self._lighthouse, timeout), Retries(timeout)
        self._beacon = Beacon(address, secret, self._answer_peer)
        # The name begins with the time, so that newcomers sort in the order of their start.
        name = f"{time.time_ns() // 10**6:x}-{secrets.token_hex(3)}@{address}"
        self._report = Report(name, room=room, ports=self._beacon.ports)
        self.wants_change = False
        self._groups: list[_Group] = []
        self._server: Any = None
        self._answer: Offer | Ended | None = None
        self._crash: Ended | None = None
        # The last plan with a quorum that this replica joined, reduced to the members that stayed.
        self._joined: Plan | None = None
        # The last round's reports from replicas that share this one's settings and are not refused.
        self._alike: list[Report] = []
        self._offers = self._outages = self._backoffs = 0
        self._finishers, self._ignored = set[str](), set[str]()
        self._is_done = self._is_awaited = self._is_asking = self._has_news = False
        self._has_lapsed = False  # Whether the lease has expired since the last offer.
        self._maybe_outdated_until = self._backoff_until = 0.0
        self._unwatched_until = self._quiet_until = 0.0
        self._changed, self._closed = threading.Condition(), threading.Event()
        self._heard = time.monotonic()
        self._threads = [
            threading.Thread(target=target, name="scape-lighthouse", daemon=True)
            for target in (self._poll, self._beat)
        ]

    # Methods that the training thread calls

    def note_step(self) -> None:
        """Records that training makes progress. It also checks the lease, because after the process
        was suspended, the training thread may run before the heartbeat thread does."""
        self._retries.note_step()
        if time.monotonic() - self._heard > self._timeout:
            self._check_lease()

    def note_loop(self, step: int, total: int) -> None:
        with self._changed:
            self._report.loops = [*self._report.loops[:1], [step, total]]

    def ask(self, failed: bool, leaving: bool, done: bool, step: int = 0) -> None:
        """Announces that this replica is waiting for a new group; answer() returns the outcome.
        `done` says that the replica has taken its last step."""
        server = guarded_store.StoreServer(network.listen_on(self._address), self._secret)
        with self._changed:
            if failed:
                self._cut(self._offers, "a step or a change of members has failed")
            report = self._report
            report.kind, report.step = digest(sorted(self._facts.items())), step
            report.store, report.leaving = server.door.port, leaving
            report.finished, report.probed, report.unreachable = False, "", 0
            report.found_last_group = report.same_members = False
            report.timed_out = failed and self._retries.has_timed_out() and not self._has_lapsed
            self._retries.note_wait(failed, step)
            report.doublings = self._retries.doublings
            self._server, self._answer, self._is_done = server, None, done
            self._announce()
        for thread in self._threads:
            if thread.ident is None:
                thread.start()

    def answer(self, seconds: float) -> Offer | Ended | None:
        with self._changed:
            self._changed.wait_for(lambda: self._answer is not None, seconds)
            return self._crash or self._answer

    def hasten_exit(self) -> bool:
        """Tries to speed up the exit of a leaving replica that is still waiting for an answer.

        If the Lighthouse is unlikely to yield a new group soon, this arranges a handover directly
        with the members of the last group. Returns False if no other replica needs this one's
        state, so that it can exit at once.
        """
        with self._changed:
            own, last = self._report, self._joined
            own.leaving = True
            has_rounds = time.monotonic() - self._heard < min(QUORUM_SECONDS, self._timeout - 0.5)
            if last is None or not own.store:
                return True
            if has_rounds and own.backs_off:
                return False
            is_saved = has_rounds and any(report.saves for report in self._alike)
            if has_rounds and not is_saved and any(r.current or not r.store for r in self._alike):
                return True
        if is_saved and not self._is_ahead():
            return False
        members = _handover.collect(last.beacons, last.names, self._secret)
        if not all(report.store for report in members):
            return not any(report.saves for report in members)
        if _handover.is_outdated(members, self._lighthouse):
            return False
        is_first = own.name == next((r.name for r in members if r.leaving), None)
        if is_first and not _handover.propose(members, self._secret):
            with self._changed:
                self._cut(self._offers, "a replica has not followed the plan for a handover")
        return True

    def lifeline(self, offer: Offer) -> _frameworks.Lifeline:
        with self._changed:
            for group in self._groups:
                if group.offer.number == offer.number:
                    return group.lifeline
        (ended := _frameworks.Lifeline()).cut("a member has gone before it was made")
        return ended

    def joined(self, offer: Offer, places: list[int], step: int = 0) -> None:
        """Records a successful regroup. The plan's members at the indices `places` continue from
        `step`; its other members have left or were refused."""
        self._beacon.open()
        with self._changed:
            self._cut(offer.number - 1, "a new group has replaced it")
            names = [offer.plan.names[place] for place in places]
            beacons = [offer.plan.beacons[place] for place in places]
            offer = offer._replace(plan=offer.plan._replace(names=names, beacons=beacons))
            self._report.place, self._backoffs = places.index(offer.place), 0
            self._retries.note_joined(names, step)
            # The new group may already be closed, if this replica was dropped in the meantime.
            if offer.plan.has_quorum:
                self._joined, self._report.current = offer.plan, bool(self._groups)
            self._groups = [group._replace(offer=offer) for group in self._groups]
        self.note_step()

    def set_finished(self, finished: bool, step: int = 0) -> None:
        with self._changed:
            self._report.finished, self._report.step = finished, step
            self._announce()
        self._check_lease()

    def keep_for_saving(self) -> None:
        """Keeps the current group open for saving a checkpoint. The group takes no more steps, so
        it is no longer closed when the Lighthouse fails or drops a member."""
        with self._changed:
            self._report.saves = True

    def close(self) -> None:
        """Closes the groups and stops the threads. The Lighthouse keeps counting this replica until
        its heartbeat times out."""
        self._beacon.close()
        self._closed.set()
        with self._changed:
            self._cut(self._offers, "this replica has left")
            self._announce()
        for thread in self._threads:
            if thread.ident is not None:
                thread.join()
        self._lookout.reset()
        self._lighthouse.close()
        self._server = None

    # Methods that require the lock `_changed` to be held

    def _announce(self) -> None:
        self._has_news = True
        self._changed.notify_all()

    def _cut(self, number: int, reason: str) -> None:
        """Closes the process groups of all offers up to `number`, which fails their collectives."""
        ended = [group for group in self._groups if group.offer.number <= number]
        self._groups = self._groups[len(ended) :]
        for group in ended:
            group.lifeline.cut(reason)
        if ended:
            self._on_cut(ended[-1].offer.number)
            self._announce()

    def _hangs(self) -> bool:
        """Returns whether the training thread counts as hung: it has made no progress for a whole
        timeout, and either other members are waiting for it or its groups are closed."""
        is_busy = not (self._report.store or self._report.finished or self._report.saves)
        return is_busy and self._retries.is_overdue() and (self._is_awaited or not self._groups)

    def _present_report(self) -> Report:
        for group in [*self._groups]:
            if group.lifeline.reason is not None:
                self._cut(group.offer.number, group.lifeline.reason)
        report, now = self._report, time.monotonic()
        report.groups = [group.offer.plan.key for group in self._groups]
        report.may_be_outdated = now < self._maybe_outdated_until
        report.backs_off = now < self._backoff_until
        if self._outages != self._lighthouse.outages:
            report.current, report.probed = False, ""
        return copy.deepcopy(report)

    def _note_gaps(self, own: Report, quorum_id: int) -> None:
        """Records whether the others may have formed a group without this replica since its
        previous round, because it lost the connection or missed a change of the quorum."""
        now, was_out = time.monotonic(), self._outages != self._lighthouse.outages
        if was_out:
            self._outages, self._unwatched_until = self._lighthouse.outages, now + RETURN_SECONDS
        if was_out or roster.has_missed_changes(own, quorum_id):
            self._maybe_outdated_until = max(self._maybe_outdated_until, now + self._timeout)
            self._report.current = False
        self._report.seen = quorum_id

    def _note_strangers(self, strangers: list[Report]) -> None:
        hosts = {report.host for report in strangers}
        if new := ", ".join(sorted(hosts - self._ignored)):
            log.warning("scape: ignoring replicas on %s, whose %s differs", new, SECRET_NAMES)
        self._ignored = hosts

    def _watch_groups(self, reports: list[Report]) -> None:
        """Closes each group that has lost a member, and updates `wants_change`."""
        is_watched = time.monotonic() > self._unwatched_until and not self._report.saves
        for group in [*self._groups]:
            plan = group.offer.plan
            missing = roster.missing_from(plan.key, plan.names, reports)
            if missing and is_watched:
                self._cut(group.offer.number, f"the replica {missing[0]} is gone from it")
            elif not missing and plan.has_quorum:
                self._maybe_outdated_until = 0
                self._report.current |= plan is self._joined
        waiting = {report.name for report in reports if report.store and not report.backs_off}
        self.wants_change = bool(waiting) or roster.train_apart(reports)
        members = self._groups[-1].offer.plan.names if self._groups else []
        self._is_awaited = not waiting.isdisjoint(members)

    def _has_ended(self, reports: list[Report]) -> bool:
        """Returns whether the run is over for this replica. Replicas that have finished one steps()
        loop may start another, so an unfinished replica keeps waiting until they have exited."""
        if finishers := {report.name for report in reports if report.finished}:
            self._finishers = finishers
            return self._is_done
        if self._finishers & {report.name for report in reports}:
            self._finishers = set()
        return bool(self._finishers)

    def _settle(self, answer: Offer | Ended) -> None:
        self._answer, self._report.store, self._server = answer, 0, None
        self._is_awaited = self.wants_change = self._has_lapsed = False
        self._announce()

    def _refuse(self, reason: str) -> None:
        """Refuses this replica with a ValueError if it is a newcomer. A replica that has already
        trained may hold the only copy of its run's state, so it warns and keeps waiting instead."""
        if not self._report.has_joined:
            self._settle(Ended(ValueError(f"scape: this replica is refused: {reason}")))
        elif time.monotonic() >= self._quiet_until:
            self._quiet_until = time.monotonic() + self._timeout
            log.warning("scape: waiting until another run on this Lighthouse ends: %s", reason)

    def _follow(self, plan: Plan) -> None:
        own = self._report
        if reason := self._retries.note_plan(plan.names, plan.doublings, own.current):
            self._settle(_failure(reason))
            return
        if own.timed_out and plan.doublings > own.doublings:
            log.warning(
                "scape: no replica was lost, so the timeout is too short for this link or step. It "
                "is now %g s",
                self._retries.timeout,
            )
        self._offers += 1
        offer = Offer(self._offers, plan, plan.names.index(own.name))
        server = self._server if offer.place == 0 else None
        self._groups.append(_Group(offer, _frameworks.Lifeline(), server))
        self._settle(offer)

    def _back_off(self, plan: Plan) -> None:
        """Backs off after `plan` has excluded this replica because some peers cannot reach it."""
        others = ", ".join(plan.names)
        what = f"this replica ({self._address}) and some of {others} cannot reach each other"
        # Back off exponentially, because each attempt to rejoin pauses the other replicas.
        seconds = self._timeout * 2**self._backoffs
        self._cut(self._offers, "the others go on without this replica")
        self._backoffs += 1
        if self._backoffs >= MOST_TRIES:
            self._settle(_failure(f"{what}, after {MOST_TRIES} tries"))
            return
        log.warning("scape: %s. They go on without it, and it tries again in %g s", what, seconds)
        self._backoff_until = time.monotonic() + seconds
        self._maybe_outdated_until = self._backoff_until + self._timeout
        self._report.current, self._report.probed = False, ""

    def _take(self, own: Report, heard: Round) -> Callable[[], None] | None:
        """Processes one round of reports. Returns None, or a function with blocking network calls
        that the caller must run after releasing the lock."""
        self._note_gaps(own, heard.quorum_id)
        self._note_strangers(heard.strangers)
        self._retries.note_round([report.name for report in heard.reports])
        alike = [report for report in heard.reports if report.kind == own.kind]
        explains = len(alike) < len(heard.reports) and alike[0].name == own.name
        self._report.facts = {**self._facts} if explains else {}
        refused = roster.refusals(alike)
        self._alike = alike = [report for report in alike if report.name not in refused]
        self._watch_groups(alike)
        has_ended = self._has_ended(alike)
        if not own.store or own.store != self._report.store:
            return None
        if roster.is_on_anothers_lighthouse(heard.reports, heard.strangers):
            self._refuse(f"its {SECRET_NAMES} is not that of the replicas that are training")
        elif own.kind != (kind := roster.ruling_kind(heard.reports)):
            if facts := next((r.facts for r in heard.reports if r.kind == kind and r.facts), None):
                self._refuse(roster.difference(self._facts, facts))
        elif own.name in refused:
            self._refuse(refused[own.name])
        elif has_ended and self._is_done:
            self._settle(Ended())
        elif has_ended:
            return partial(self._end_unless_paused, alike)
        else:
            return self._seek_group(own, alike, heard.quorum_id)
        return None

    def _seek_group(
        self, own: Report, alike: list[Report], quorum_id: int
    ) -> Callable[[], None] | None:
        candidates = [report for report in alike if not report.backs_off]
        if len(candidates) < len(alike) and not any(r.has_joined or r.groups for r in candidates):
            # The replicas that continued the run are gone. End the back-off, so that newcomers do
            # not start without this replica's state.
            if own.backs_off:
                self._backoff_until = 0
                self._maybe_outdated_until = time.monotonic() + self._timeout
        elif own.backs_off or self._retries.must_pause() or not all(r.store for r in candidates):
            pass
        elif own.probed != roster.stores_key(candidates, quorum_id):
            return partial(self._probe, candidates, quorum_id)
        elif plan := roster.plan_for(candidates, quorum_id):
            self._lookout.reset()
            (self._follow if own.name in plan.names else self._back_off)(plan)
        elif any(report.probed != own.probed for report in candidates):
            self._has_news = True  # Ask again at once, to get the other replicas' probe results.
        return None

    # Methods that run on the background threads

    def _answer_peer(self, message: object) -> object:
        """Answers a leaving replica's direct request with this replica's report. If the request
        proposes a handover among waiting replicas that include this one, it accepts that plan."""
        members = _handover.unpack(message)
        with self._changed:
            own, stores = self._report, {report.name: report.store for report in members}
            if stores.get(own.name) == own.store and all(stores.values()):
                self._unwatched_until = time.monotonic() + network.PROBE_SECONDS
                self._follow(roster.plan_of(members, has_quorum=False))
            report = self._present_report()
            # These flags describe the replicas of a Lighthouse round, not those of the handover.
            report.found_last_group = report.same_members = False
            return _handover.pack([] if self._hangs() else [report])

    def _check_lease(self) -> None:
        with self._changed:
            if time.monotonic() - self._heard <= self._timeout:
                return
            self._has_lapsed = True
            may_train = self._groups and self._groups[-1].offer.plan.has_quorum
            if may_train and not (self._report.finished or self._report.saves):
                reason = f"the Lighthouse has given no quorum for {self._timeout:g} s"
                self._cut(self._offers, reason)

    def _round(self) -> None:
        with self._changed:
            if self._hangs():
                seconds, self._has_news = self._retries.timeout, False
                self._cut(self._offers, f"this replica has taken no step for {seconds:g} s")
                return
        self._is_asking = True
        # Cap the rate-limiting pause, so that the lease does not expire during it.
        latest = time.monotonic() + self._timeout / 4
        while self._lighthouse.pause_before(self._report) > 0 and time.monotonic() < latest:
            if self._closed.wait(min(self._lighthouse.pause_before(self._report), POLL_SECONDS)):
                return
        with self._changed:
            self._report.count += 1
            own, self._has_news = self._present_report(), False
        asked = time.monotonic()
        try:
            heard = self._lighthouse.round(own)
        except TimeoutError:
            self._has_news = time.monotonic() - asked > POLL_SECONDS
            return
        if not any((r.name, r.count) == (own.name, own.count) for r in heard.reports):
            return  # This round has the report of an earlier request, not the one just sent.
        self._check_lease()
        with self._changed:
            self._heard, offers = asked, self._offers
            rest = None if self._closed.is_set() else self._take(own, heard)
            plan = self._groups[-1].offer.plan if self._groups else None
            is_new = offers != self._offers
        is_whole = plan and (is_new or not roster.missing_from(plan.key, plan.names, heard.reports))
        if plan and plan.has_quorum and is_whole:
            self._lighthouse.note_group(plan)
        if rest is not None:
            rest()

    def _is_ahead(self) -> bool:
        notes = self._lighthouse.notes()
        return notes is not None and notes.is_behind([self._report])

    def _end_unless_paused(self, reports: list[Report]) -> None:
        if self._report.has_joined and self._is_ahead():
            self._finishers = set()
        elif not self._lookout.must_wait(reports):
            with self._changed:
                self._settle(_failure("the others have finished the run without this replica"))

    def _probe(self, reports: list[Report], quorum_id: int) -> None:
        """Tests which waiting replicas this one can reach, and puts the result into its report.

        No group forms until every replica has reported its probe. So it is enough that the first
        replica checks for a paused or unreachable run, and withholds its probe while there is one.
        """
        own, names = self._report, [report.name for report in reports]
        looks = names[0] == own.name or self._lookout.is_waiting
        if (
            looks
            and not roster.has_the_run(reports, quorum_id)
            and self._lookout.must_wait(reports)
        ):
            return
        stores = {r.name: (r.host, r.store) for r in reports if r.name != own.name}
        silent = network.unreachable(stores, self._secret)
        unreachable = sum(1 << names.index(name) for name in silent)
        with self._changed:
            own.probed, own.unreachable = roster.stores_key(reports, quorum_id), unreachable
            own.found_last_group = self._joined is not None and {*self._joined.names} <= {*names}
            own.same_members, self._has_news = self._retries.tried == {*names}, True

    def _poll(self) -> None:
        try:
            while not self._closed.is_set():
                try:
                    self._round()
                except RuntimeError:  # the Lighthouse is out of reach
                    self._closed.wait(BEAT_SECONDS)
                finally:
                    self._is_asking = False
                with self._changed:
                    self._changed.wait_for(self._is_due, POLL_SECONDS)
        except Exception as error:
            reason = f"the thread that asks the Lighthouse has raised {error!r}"
            with self._changed:
                self._cut(self._offers, reason)
                self._crash = _failure(reason)
            raise

    def _is_due(self) -> bool:
        return self._has_news or self._closed.is_set()

    def _beat(self) -> None:
        while not self._closed.wait(BEAT_SECONDS):
            self._check_lease()
            if self._is_asking:
                self._lighthouse.beat(self._report.name)
        own = self._report
        self._lighthouse.note_farewell(own.beacon, own.step if own.saves or own.finished else 0)
