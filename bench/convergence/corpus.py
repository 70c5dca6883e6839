# SPDX-License-Identifier: Apache-2.0
"""Finds and reads the training text: English, C++, Python and Perl, unless a folder is given."""

from __future__ import annotations

import sysconfig
from functools import cached_property
from pathlib import Path

from .files import digest, read_tree
from .settings import SOURCES

FILE_CHARACTERS = 60_000
SOURCE_CHARACTERS = 2_500_000
CHUNK_CHARACTERS = 5_000
MODULE_CHARACTERS = 8_000


def installed(pattern: str, package: str, alternative: str = ", or use --corpus") -> Path:
    found = sorted(Path("/usr").glob(pattern))
    if not found:
        raise ValueError(f"/usr/{pattern} is missing: install Debian's {package}{alternative}")
    return found[-1]


def read_chunks(folder: Path, pattern: str) -> list[str]:
    files = sorted((path for path in folder.glob(pattern) if path.is_file()), key=str)
    text = "".join(path.read_text("utf-8", "ignore")[:FILE_CHARACTERS] for path in files)
    if len(text) < 2 * CHUNK_CHARACTERS:
        raise ValueError(f"{folder}/{pattern} has fewer than {2 * CHUNK_CHARACTERS} characters")
    starts = range(0, min(len(text), SOURCE_CHARACTERS), CHUNK_CHARACTERS)
    return [text[start : start + CHUNK_CHARACTERS] for start in starts]


class Corpus:
    """Reads on first use, so a workload needs only its own text."""

    def __init__(self, folder: Path | None = None) -> None:
        self.folder = folder

    @cached_property
    def chunks(self) -> list[list[str]]:
        """For each source, its text in pieces."""
        if self.folder:
            sources = sorted(path for path in self.folder.iterdir() if path.is_dir())
            if len(sources) != SOURCES:
                raise ValueError(f"{self.folder} has {len(sources)} subfolders, expected {SOURCES}")
            return [read_chunks(source, "**/*") for source in sources]
        return [
            read_chunks(installed("share/doc/python3/html/_sources", "python3-doc"), "**/*.txt"),
            read_chunks(self.gpt_folder, "bits/*"),
            read_chunks(Path(sysconfig.get_path("stdlib")), "*.py"),
            read_chunks(installed("share/perl/5.*", "perl"), "**/*.pm"),
        ]

    @cached_property
    def version(self) -> str:
        return digest(self.chunks)

    @cached_property
    def pages(self) -> list[str]:
        """Every second page of Python's library reference, with its whitespace collapsed."""
        if self.folder:
            texts = ["".join(source) for source in self.chunks]
        else:
            folder = installed("share/doc/python3/html/_sources/library", "python3-doc")
            texts = [path.read_text("utf-8") for path in sorted(folder.glob("*.txt"))[::2]]
        return [" ".join(text.split()) for text in texts]

    @cached_property
    def pages_version(self) -> str:
        return digest(self.pages)

    @cached_property
    def modules(self) -> list[str]:
        """The start of each module of Perl's standard library, with its whitespace collapsed."""
        if self.folder:
            return self.pages
        files = sorted(installed("share/perl/5.*", "perl").glob("**/*.pm"))
        texts = (path.read_text("utf-8", "ignore")[:MODULE_CHARACTERS] for path in files)
        return [" ".join(text.split()) for text in texts]

    @cached_property
    def modules_version(self) -> str:
        return digest(self.modules)

    @cached_property
    def gpt_folder(self) -> Path:
        return self.folder or installed("include/c++/[0-9]*", "g++")

    @cached_property
    def gpt_version(self) -> str:
        return digest(read_tree(self.gpt_folder))


def model_version(name: str) -> str:
    """Identifies a pretrained model: a local folder by its contents, any other by its name."""
    return digest(read_tree(Path(name), "*")) if name and Path(name).is_dir() else name
