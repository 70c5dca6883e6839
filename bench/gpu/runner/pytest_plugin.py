# SPDX-License-Identifier: Apache-2.0
"""A pytest plugin that puts the most valuable cases first, and prints each verdict at once."""

from __future__ import annotations

import os
import re
import sys
from collections import Counter
from typing import Any

from .pytest_cases import PLANNED, SELECTION_VARIABLE
from .report import FAILED, PASSED, SKIPPED


def say(text: str) -> None:
    print(f"\n{text}", file=sys.__stdout__, flush=True)


def pytest_collection_modifyitems(items: list[Any]) -> None:
    """The files take turns, so that a run that is cut short has touched every feature."""
    selection = re.compile(os.environ.get(SELECTION_VARIABLE, ""))
    items[:] = [i for i in items if i.get_closest_marker("gpu") and selection.search(i.nodeid)]
    seen: Counter[object] = Counter()
    priority = {}
    for item in sorted(items, key=lambda each: each.get_closest_marker("core") is None):
        is_slow = item.get_closest_marker("slow") is not None
        function = item.path, item.originalname
        priority[item] = is_slow, seen[function], seen[item.path, is_slow, seen[function]]
        seen[item.path, is_slow, seen[function]] += 1
        seen[function] += 1
    items.sort(key=priority.__getitem__)


def pytest_collection_finish(session: Any) -> None:
    say("\n".join(PLANNED + item.nodeid for item in session.items))


def pytest_collectreport(report: Any) -> None:
    if report.failed:
        say(f"{report.longreprtext}\n[case {FAILED}] {report.nodeid}")


def pytest_runtest_logreport(report: Any) -> None:
    name = f"{report.nodeid}\t({report.duration:.1f} s)"
    if report.failed:
        say(f"{report.longreprtext}\n{report.capstdout}{report.capstderr}[case {FAILED}] {name}")
    elif report.skipped:
        reason = getattr(report, "wasxfail", None) or report.longrepr[2].removeprefix("Skipped: ")
        say(f"[case {SKIPPED}] {report.nodeid}\t({reason})")
    elif report.when == "call":
        say(f"[case {PASSED}] {name}")
