# SPDX-License-Identifier: Apache-2.0
"""Tokenizes the source code that is installed beside torch. It needs no network and no GPU.

Machines with the same packages get the same tokens.
"""

from __future__ import annotations

import argparse
import fcntl
import hashlib
import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from ..convergence.files import ROOT, digest, replacing
from .llama_sizes import SIZES
from .tokenizer import tokenize

CACHE = ROOT / ".cache/gpu"
REVISION = 1  # Increase this with any change that alters the tokens.
SUFFIXES = ".py", ".pyi", ".pyx", ".h", ".hpp", ".cuh", ".c", ".cpp", ".cu", ".rst", ".md"
FILE_BYTES = range(1500, 400_000)  # Larger files are mostly generated.
MOST_DIGITS = 0.12  # A file with a larger fraction of digits is a table of data.
SHORT_PARAGRAPH = 80  # Longer ones, such as licences and copied functions, are kept only once.
TEXT_BYTES, TINY_BYTES = 300_000_000, 200_000  # at most; a token has about 4
FILES_AT_ONCE = 512


def packages_folder() -> Path:
    spec = find_spec("torch")
    if spec is None or spec.origin is None:
        raise SystemExit("torch is not installed")
    return Path(spec.origin).parents[1]


def _packages(root: Path) -> list[str]:
    """Leaves out scape, so that all of its versions train on the same text."""
    return sorted(
        name for name in os.listdir(root) if not name.startswith(("scape", "__pycache__"))
    )


def _shuffled_files(root: Path) -> list[Path]:
    names = (
        os.path.join(parent, name).removeprefix(f"{root}/")
        for package in _packages(root)
        for parent, _, files in os.walk(root / package)
        for name in files
        if name.endswith(SUFFIXES)
    )
    return [root / name for name in sorted(names, key=digest)]


def _read(path: Path) -> bytes:
    return path.read_bytes() if path.is_file() and path.stat().st_size in FILE_BYTES else b""


def _contents(files: list[Path]) -> Iterator[bytes]:
    with ThreadPoolExecutor(16) as pool:  # A fresh node's disk has a long latency.
        for first in range(0, len(files), FILES_AT_ONCE):
            yield from pool.map(_read, files[first : first + FILES_AT_ONCE])


def documents(root: Path, most_bytes: int) -> list[bytes]:
    texts: list[bytes] = []
    seen: set[bytes] = set()
    for content in _contents(_shuffled_files(root)):
        parts = [p for p in content.split(b"\n\n") if len(p) < SHORT_PARAGRAPH or p not in seen]
        seen.update(parts)
        text = b"\n\n".join(parts)
        digits = len(text) - len(text.translate(None, b"0123456789"))
        if len(text) in FILE_BYTES and digits < MOST_DIGITS * len(text):
            texts.append(text)
            if (most_bytes := most_bytes - len(text)) <= 0:
                break
    return texts


def version_of(tokens: Any) -> str:
    return hashlib.sha256(tokens).hexdigest()[:16]


def tokens_file(cache: Path, vocabulary: int) -> Path:
    """Returns a file of uint16 tokens. It makes the file, or waits for the process that does."""
    root = packages_folder()
    path = cache / f"tokens-{digest(REVISION, vocabulary, _packages(root))}.bin"
    cache.mkdir(parents=True, exist_ok=True)
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            start = time.monotonic()
            is_tiny = vocabulary == SIZES["tiny"].vocabulary
            texts = documents(root, TINY_BYTES if is_tiny else TEXT_BYTES)
            tokens = tokenize(texts, vocabulary)
            with replacing(path) as partial:
                partial.write_bytes(tokens)
            print(
                f"text {version_of(tokens)}: {len(texts)} files, {sum(map(len, texts)) / 1e6:.1f} "
                f"MB, {len(tokens) / 2e6:.1f} M tokens, in {time.monotonic() - start:.0f} s",
                flush=True,
            )
    return path


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu.corpus", description=__doc__)
    parser.add_argument("--cache", type=Path, default=CACHE, help="the folder for the tokens")
    parser.add_argument("--tiny", action="store_true", help="the text of the rehearsal")
    args = parser.parse_args()
    print(tokens_file(args.cache, SIZES["tiny" if args.tiny else "123m"].vocabulary))


if __name__ == "__main__":
    main()
