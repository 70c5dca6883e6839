# SPDX-License-Identifier: Apache-2.0
"""What follows from a round of the Lighthouse."""

import json
from types import SimpleNamespace

import pytest
from scape._comm.host.trust import Secret
from scape.integrations.torchft import _handover as handover
from scape.integrations.torchft import _lighthouse as lighthouse
from scape.integrations.torchft import _retries as retries
from scape.integrations.torchft import _roster as roster
from scape.integrations.torchft._report import Report

QUORUM_ID, SECRET = 7, Secret("ours")


def participant(name, values, secret=SECRET):
    signed = lighthouse.signed_report(name, values, secret)
    return SimpleNamespace(replica_id=name, data=json.loads(json.dumps(signed)))


def waiting(names, **by_name):
    """Capitals have trained together. All have tried to reach each other."""
    last, sent = [name for name in names if name.isupper()], []
    for name in sorted(names, reverse=True):
        joined = {"place": last.index(name), "found_last_group": True} if name in last else {}
        values = {"store": ord(name), "ports": [1, 2], "seen": QUORUM_ID, **joined}
        report = Report(f"{name}@127.0.0.1", **{**values, **by_name.get(name, {})})
        sent.append(participant(report.name, report.encode()))
    reports = lighthouse.round_of([*sent, SimpleNamespace(data=None)], QUORUM_ID, SECRET).reports
    for report in reports:
        report.probed = roster.stores_key(reports, QUORUM_ID)
    return reports


def members(reports):
    plan = roster.plan_for(reports, QUORUM_ID)
    return plan and "".join(name[0] for name in plan.names)


def test_survivors_keep_their_order_and_leavers_come_last():
    plan = roster.plan_for(waiting("CABd", C={"leaving": True}), QUORUM_ID)
    assert ([name[0] for name in plan.names], plan.staying, plan.store[1]) == (
        [*"ABdC"],
        3,
        ord("A"),
    )


def test_no_group_forms_while_one_trains():
    assert members(waiting("ABc", B={"store": 0})) is None


@pytest.mark.parametrize(
    ("names", "cuts", "kept"),
    [
        ("ABC", {"A": "BC"}, "BC"),
        ("ABC", {"B": "C"}, "AB"),
        ("ABCD", {"A": "CD", "B": "CD"}, "AB"),
        ("ABCDE", {"A": "CDE", "B": "CDE"}, "CDE"),
        ("Abc", {"A": "bc"}, "A"),
    ],
)
def test_one_part_of_a_split_network_goes_on(names, cuts, kept):
    by_name = {
        name: {"unreachable": sum(1 << names.index(o) for o in others)}
        for name, others in cuts.items()
    }
    assert members(waiting(names, **by_name)) == kept


def test_one_that_was_away_waits_until_no_other_can_be_training():
    away = {"seen": QUORUM_ID - 2}
    assert members(waiting("Ac", A={**away, "found_last_group": False})) is None
    assert members(waiting("A", A={"may_be_outdated": True, "found_last_group": False})) is None
    assert members(waiting("AB", A=away)) == "AB"
    assert members(waiting("AB", A=away, B=away)) == "AB"


def test_those_that_train_decide_the_run():
    one, other = "1", "2"
    newcomers = [Report("b", other), Report("c", other)]
    assert roster.ruling_kind([Report("A", one, groups=["g"], place=0), *newcomers]) == one
    assert roster.ruling_kind([Report("a", one), *newcomers]) == other
    assert roster.ruling_kind([Report("a", one), newcomers[0]]) == one


def test_an_outdated_majority_does_not_displace_the_run():
    assert members(waiting("ABC", C={"step": 50, "unreachable": 0b011})) == "C"


@pytest.mark.parametrize(
    ("run", "newcomer", "is_refused"),
    [
        ([[0, 10], [20, 30]], [25, 30], False),
        ([[0, 10], [20, 30]], [10, 20], False),
        ([[0, 10]], [30, 40], False),
        ([[25, 30]], [0, 10], False),
        ([[0, 100]], [0, 10], True),
        ([[0, 100]], [25, 200], True),
        ([[0, 10], [20, 30]], [25, 50], True),
    ],
)
def test_totals_may_differ_as_those_of_epochs_do(run, newcomer, is_refused):
    reports = waiting("Ab", A={"loops": run}, b={"loops": [newcomer]})
    assert [*roster.refusals(reports)] == ["b@127.0.0.1"] * is_refused


def test_newcomers_beyond_a_limit_on_open_files_are_refused():
    refused = roster.refusals(waiting("ABcde", A={"room": 3}, c={"room": 2}))
    assert [name[0] for name in refused] == [*"ce"]
    assert "A@127.0.0.1 allows only 3" in refused["e@127.0.0.1"]


def test_the_65th_replica_is_refused():
    reports = [Report(f"{i}@127.0.0.1", place=i if i < 63 else None) for i in range(65)]
    assert [*roster.refusals(reports)] == ["64@127.0.0.1"]


def test_only_signed_reports_and_notes_count():
    ours, theirs = waiting("aB", B={"groups": ["key"]})[::-1]
    sent = [participant(ours.name, ours.encode())]
    sent += [participant(theirs.name, theirs.encode(), Secret("theirs"))]
    sent += [SimpleNamespace(replica_id="renamed@127.0.0.1", data=sent[0].data)]
    heard = lighthouse.round_of(sent, QUORUM_ID, SECRET)
    assert heard.reports == [ours] and len(heard.strangers) == 2
    assert roster.is_on_anothers_lighthouse(heard.reports, heard.strangers)
    assert not roster.is_on_anothers_lighthouse([ours, theirs], heard.strangers)
    page = lighthouse.signed_note("group 1 5 127.0.0.1,1,2", SECRET) + ": seen 1s ago"
    assert lighthouse.notes_in(page, SECRET).step == 5
    assert not lighthouse.notes_in(page.replace(" 5 ", " 6 "), SECRET).group


def test_a_malformed_report_is_left_out_or_harmless():
    good, other = waiting("AB", B={"backs_off": True})
    odd = [None, -1, 1, 1.5, 10**30, "x", [], [None], [[1]], [1, 1 << 16], {}, {"a": 1}]
    values = other.encode()
    changed = [[*values[:i], x, *values[i + 1 :]] for i in range(len(values) + 1) for x in odd]
    for each in odd + changed:
        sent = participant(good.name, good.encode()), participant(other.name, each)
        sent = [*sent, participant("x@\0", values)]
        reports = lighthouse.round_of(sent, QUORUM_ID, SECRET).reports
        assert good in reports and len(reports) <= 2
        roster.ruling_kind(reports), roster.refusals(reports), roster.train_apart(reports)
        plan = roster.plan_for(reports, QUORUM_ID)
        assert plan is None or plan.doublings <= retries.MOST_DOUBLINGS
        assert handover.unpack(each) == []


def test_only_a_timeout_without_a_loss_doubles_the_next():
    def doublings(**b):
        reports = waiting("AB", A={"same_members": True, "doublings": 1}, B=b)
        return roster.plan_for(reports, QUORUM_ID).doublings

    assert doublings(same_members=True, timed_out=True) == 2
    assert doublings(same_members=True) == doublings(timed_out=True) == 1


@pytest.mark.parametrize(
    ("progress", "loses_one", "gives_up"), [(0, False, True), (1, False, False), (0, True, False)]
)
def test_only_failures_without_progress_or_loss_count(progress, loses_one, gives_up):
    tries, reasons = retries.Retries(60), []
    for i in range(2 * retries.MOST_TRIES):
        names = ["a", f"b{i * loses_one}"]
        tries.note_wait(True, i * progress + 1)  # a delayed step is taken back
        reasons.append(tries.note_plan(names, 0, is_member=True))
        tries.note_joined(names, i * progress)
    assert any(reasons) == gives_up


def test_tries_are_spread_out_and_a_silent_replica_explains_them(monkeypatch):
    clock, pauses = SimpleNamespace(now=0.0), []
    monkeypatch.setattr(retries, "time", SimpleNamespace(monotonic=lambda: clock.now))
    tries = retries.Retries(60)
    for present in ["ab"] * 5 + ["a", "ab"]:
        tries.note_wait(True, 0)
        tries.note_round(present)
        since = clock.now
        while tries.must_pause():
            clock.now += 0.25
        pauses.append(clock.now - since)
        assert tries.note_plan("ab", 0, is_member=False) is None
    assert pauses == [0, 0, 0.5, 1, 2, 0, 0]


def test_heartbeats_go_on_in_a_round_after_one_was_late(monkeypatch):
    def heartbeat(name, _):
        sent.append(name)
        raise TimeoutError

    def quorum(*_, **__):
        calls.beat("first"), calls.beat("second")
        raise TimeoutError

    sent, client = [], SimpleNamespace(quorum=quorum, heartbeat=heartbeat)
    monkeypatch.setattr(lighthouse, "LighthouseClient", lambda *_: client)
    calls = lighthouse.Lighthouse("", SECRET, 1)
    with pytest.raises(TimeoutError):
        calls.round(Report("a"))
    calls.beat("third")
    assert sent == ["first", "second"]


def test_the_rounds_of_64_replicas_stay_below_10_megabits(monkeypatch):
    (own,) = waiting("A", A={"backs_off": True, "unreachable": (1 << 64) - 1})
    sent = [participant(f"{i:018}@192.168.100.100", own.encode()) for i in range(64)]
    quorum = SimpleNamespace(
        participants=sent, quorum_id=1, created=SimpleNamespace(seconds=0, nanos=0)
    )
    client = SimpleNamespace(quorum=lambda *_, **__: quorum)
    monkeypatch.setattr(lighthouse, "LighthouseClient", lambda *_: client)
    monkeypatch.setattr(lighthouse, "time", SimpleNamespace(monotonic=lambda: 0.0))
    (calls := lighthouse.Lighthouse("", SECRET, 1)).round(own)
    bits = 8 * 64 * sum(len(p.replica_id + json.dumps(p.data)) for p in sent)
    assert bits / 10e6 < calls.pause_before(own) < 2
