# SPDX-License-Identifier: Apache-2.0
"""A pytest plugin for all suites: slices, a time limit, and the CUDA emulator's reports.

SCAPE_TEST_SLICE=i/n keeps every n-th selected case, starting with case i, and `core+i/n` also keeps
those with the mark `core`. SCAPE_TEST_TIMEOUT limits the seconds of each case.
"""

import os
import re
import signal

import machine
import pytest

# Forked ranks skip the exit handler in which the emulator would change their exit code.
EMULATOR_REPORT = re.compile(r"gpuless: .*(?:\n    .*)*")


def pytest_report_header(config):
    if machine.emulated() and config.getoption("capture") != "fd":
        return "WARNING: without --capture=fd, the emulator's reports do not fail a case"


@pytest.hookimpl(trylast=True)  # after -m and -k
def pytest_collection_modifyitems(config, items):
    if not (text := os.environ.get("SCAPE_TEST_SLICE")):
        return
    match = re.fullmatch(r"(core\+)?(\d+)/(\d+)", text)
    if not match or int(match[2]) >= int(match[3]):
        raise pytest.UsageError(f"SCAPE_TEST_SLICE must be i/n or core+i/n with i < n, not {text}")
    rest = [item for item in items if not (match[1] and item.get_closest_marker("core"))]
    dropped = set(rest) - set(rest[int(match[2]) :: int(match[3])])
    config.hook.pytest_deselected(items=list(dropped))
    items[:] = [item for item in items if item not in dropped]


def pytest_runtest_setup(item):
    mark = item.get_closest_marker("not_emulated")
    if mark and item.get_closest_marker("gpu") and machine.emulated():
        pytest.skip(f"not emulated: {mark.args[0]}")
    if item.get_closest_marker("nvidia") and machine.emulated() and not os.getenv("GPULESS_NCCL"):
        pytest.skip("needs NVIDIA's NCCL in GPULESS_NCCL")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    seconds = int(os.environ.get("SCAPE_TEST_TIMEOUT", "0"))
    if not seconds:
        return (yield)
    signal.signal(signal.SIGALRM, lambda *_: pytest.fail(f"not finished after {seconds} s"))
    signal.alarm(seconds)
    try:
        return (yield)
    finally:
        signal.alarm(0)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call):
    report = yield
    found = EMULATOR_REPORT.findall(report.capstderr)
    if found and call.when == "call" and report.passed:
        report.outcome, report.longrepr = "failed", "\n".join(found)
    return report
