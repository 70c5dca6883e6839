# SPDX-License-Identifier: Apache-2.0
"""Content hashes and atomic writes."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def digest(*values: object) -> str:
    """Hashes values whose repr() is complete and stable."""
    return hashlib.sha256(repr(values).encode()).hexdigest()[:16]


def read_tree(folder: Path, pattern: str = "**/*") -> dict[str, bytes]:
    """The contents of the matching files by relative path, in sorted order."""
    files = (path for path in sorted(folder.glob(pattern)) if path.is_file())
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


@contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Yields a temporary name, which is renamed to `path` if the block succeeds."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f"{path.name}.{os.getpid()}.partial")
    try:
        yield partial
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)
