# SPDX-License-Identifier: Apache-2.0
"""The rules on which CI's stage for GPU cases relies."""

import os
from types import SimpleNamespace
from unittest.mock import Mock

import case_rules
import machine
import pytest
import torch

RACE_CHECK = machine.emulated() and os.environ.get("GPULESS_RACECHECK", "0") != "0"


def kept(monkeypatch, text):
    """Of cases 0 to 6, of which case 1 is in the core."""
    monkeypatch.setenv("SCAPE_TEST_SLICE", text)
    items = [Mock(number=i, get_closest_marker=lambda _, i=i: i == 1) for i in range(7)]
    case_rules.pytest_collection_modifyitems(Mock(), items)
    return [item.number for item in items]


def test_slices_cover_all_cases(monkeypatch):
    assert [kept(monkeypatch, f"{i}/3") for i in range(3)] == [[0, 3, 6], [1, 4], [2, 5]]
    assert [kept(monkeypatch, f"core+{i}/2") for i in range(2)] == [[0, 1, 3, 5], [1, 2, 4, 6]]
    for wrong in "3/3", "1", "0/0", "core":
        with pytest.raises(pytest.UsageError, match="SCAPE_TEST_SLICE"):
            kept(monkeypatch, wrong)


def write_on_two_streams(ordered):
    x, side = torch.zeros(8, device=machine.device()), torch.cuda.Stream()
    if ordered:
        side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        x.zero_()


@pytest.mark.core
@pytest.mark.gpu_only
@pytest.mark.skipif(not RACE_CHECK, reason="needs the emulator's race check")
@pytest.mark.parametrize("ordered, outcome", [(True, "passed"), (False, "failed")])
def test_a_harmless_race_on_a_rank_fails_a_case(ranks, capfd, ordered, outcome):
    ranks(1, write_on_two_streams, ordered)
    report = SimpleNamespace(passed=True, outcome="passed", capstderr=capfd.readouterr().err)
    hook = case_rules.pytest_runtest_makereport(SimpleNamespace(when="call"))
    next(hook)
    with pytest.raises(StopIteration):
        hook.send(report)
    assert report.outcome == outcome
