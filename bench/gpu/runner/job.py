# SPDX-License-Identifier: Apache-2.0
"""What a part is given, and how it runs a single command."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from .node import Node
from .process import Command, Process, is_over
from .report import FAILED, NOT_RUN, PASSED, Report


@dataclass(frozen=True)
class Job:
    node: Node
    report: Report
    out: Path
    deadline: float  # of time.monotonic()
    workers: int
    tiny: bool
    selection: re.Pattern[str]  # of the cases' names
    options: Sequence[str]  # further arguments for the part's programs

    def run(self, name: str, command: Command) -> None:
        """Runs a command as one case, and copies its output to the report."""
        if is_over(self.deadline):
            return self.report.case(NOT_RUN, name)
        with Process(command) as process:
            for line in process.lines(self.deadline):
                self.report.write(line)
        if process.exit_code == 0:
            return self.report.case(PASSED, name)
        self.report.case(FAILED, f"{name}; {process.ending()}")
