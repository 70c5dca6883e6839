# SPDX-License-Identifier: Apache-2.0
"""Results as lines of JSON, which are appended one by one so that a killed run keeps its own."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

Record = dict[str, Any]


def append(path: Path, record: Record) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    is_cut_off = path.exists() and path.read_bytes()[-1:] not in (b"", b"\n")
    with path.open("a") as file:
        file.write("\n" * is_cut_off + json.dumps(record) + "\n")


def read(path: Path) -> list[Record]:
    """Skips a line that was cut off. A missing file has no records."""
    records = []
    for line in path.read_text().splitlines() if path.exists() else ():
        with suppress(json.JSONDecodeError):
            records.append(json.loads(line))
    return records
