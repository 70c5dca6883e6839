# SPDX-License-Identifier: Apache-2.0
"""The state of an unfinished run, from which it goes on with the same bits."""

from __future__ import annotations

import json
import shutil
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Protocol

PERIOD_SECONDS = 300.0


class Resumable(Protocol):
    def save(self, folder: Path) -> None: ...

    def load(self, folder: Path) -> None: ...


@dataclass(frozen=True)
class Done:
    """Sums over the steps so far, and their validation curve."""

    steps: int = 0
    traffic: float = 0.0
    seconds: float = 0.0
    validation: list[float] = field(default_factory=list)


class Snapshots:
    """One subfolder per snapshot. It gets its name, the number of steps, once it is complete."""

    def __init__(self, folder: Path, period: float = PERIOD_SECONDS) -> None:
        self.folder = folder
        self.period = period
        self.last_saved = time.monotonic()

    def complete(self) -> list[Path]:
        return sorted(self.folder.glob("[0-9]*"), key=lambda path: int(path.name))

    def restore(self, method: Resumable) -> Done:
        if not (found := self.complete()):
            return Done()
        method.load(found[-1])
        return Done(**json.loads((found[-1] / "done.json").read_text()))

    def save_if_due(self, method: Resumable, done: Done) -> None:
        if time.monotonic() - self.last_saved >= self.period:
            self.save(method, done)

    def save(self, method: Resumable, done: Done) -> None:
        partial = self.folder / "partial"
        shutil.rmtree(partial, ignore_errors=True)
        partial.mkdir(parents=True)
        method.save(partial)
        (partial / "done.json").write_text(json.dumps(asdict(done)))
        partial.rename(self.folder / str(done.steps))
        for older in self.complete()[:-1]:
            shutil.rmtree(older)
        self.last_saved = time.monotonic()
