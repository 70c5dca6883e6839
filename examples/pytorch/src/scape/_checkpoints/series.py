# SPDX-License-Identifier: Apache-2.0
"""Presents a framework's checkpoints, each of which has a folder of its own, as one folder."""

import re
import shutil
import threading
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from .folder import Folder, Key, Listing, Part


class Layout(NamedTuple):
    """Where a framework keeps its checkpoints.

    Attributes:
        parent: the folder that has them.
        suffix: what follows a checkpoint's name in the path of scape's folder, such as "/scape".
        pattern: matches the names of all checkpoints of the run, if the framework chooses those.
    """

    parent: Path
    suffix: str
    pattern: str | None = None

    def folder_of(self, name: str) -> Path:
        return self.parent / f"{Path(name).name}{self.suffix}"

    def names(self) -> list[str]:
        """Returns the names that match the pattern, also those without a folder of scape's."""
        present = Folder(self.parent).names() if self.pattern else []
        return [name for name in present if re.fullmatch(self.pattern or "", name)]


class Series(Folder):
    """The members are the checkpoints, by the framework's names. Each has an ordinary folder of
    scape.Checkpoints, with all records, so that it can be copied, loaded and exported alone.

    The framework's limits choose the members to delete. The retention rules only delay that, until
    no restart can need them.

    Attributes:
        members: the names that the layout's pattern does not give.
        only: if not None, no other member is listed.
        current: the member that is being saved.
        name_of: the member that has a key's files.
    """

    sets_aside = False

    def __init__(self, layout: Layout) -> None:
        super().__init__(layout.parent)
        self.layout, self.members, self.current = layout, frozenset[str](), ""
        self.only: Collection[str] | None = None
        self.name_of: dict[Key, str] = {}
        self._lock, self._discarded, self._spare = threading.Lock(), set[str](), set[Key]()
        self._written, self._has_complete = set[Key](), False

    def member(self, name: str) -> Folder:
        return Folder(self.layout.folder_of(name))

    def _names(self) -> list[str]:
        return sorted({*self.members, *self.layout.names()} if self.only is None else self.only)

    def begin(self, name: str) -> None:
        """Makes `name` the member of the next save. No write may be running."""
        with self._lock:
            self.members, self.current = self.members | {name}, name
            self._discarded.discard(name)

    def file(self, key: Key, part: int) -> Path:
        return self.member(self.name_of.setdefault(key, self.current)).file(key, part)

    def write(self, key: Key, part: int, content: Part, writer: str) -> None:
        self._written.add(key)
        super().write(key, part, content, writer)

    def listing(self) -> Listing:
        found: Listing = {}
        for name in self._names():
            for key, parts in self.member(name).listing().items():
                if self.name_of.setdefault(key, name) == name:  # A script may have made a copy.
                    found[key] = parts
        return found

    def records(self) -> list[str]:
        return [*{record for name in self._names() for record in self.member(name).records()}]

    def add_records(self, names: Iterable[str]) -> None:
        self.member(self.current).add_records(names)

    def remove_drafts(self, but_of: str) -> None:
        for name in self._names():
            self.member(name).remove_drafts(but_of)

    def prune(
        self, here: Listing, foreign: list[Key], replaced: list[Key], complete: list[Key]
    ) -> None:
        with self._lock:
            self._spare.update(foreign, replaced)
            self._has_complete |= not self._written.isdisjoint(complete)
            for key in self._spare.intersection(here):  # A later save may have taken its name.
                if any(self.name_of.get(k) == self.name_of[key] for k in complete if k > key):
                    self.remove(self.file(key, part) for part in here[key])
        self.discard(())

    def discard(self, names: Iterable[str]) -> None:
        """Deletes these members, now or once a later one is complete. Only one rank of a site may
        call it. A member that is a folder goes with all of the framework's files."""
        with self._lock:
            self._discarded.update(names)
            if self.current and not self._has_complete:
                return
            needed = {self.name_of[key] for key in self.listing().keys() - self._spare}
            for name in self._discarded - needed:
                # The framework's files go first, or a kill might leave them to pass for a whole.
                inner, outer = self.layout.folder_of(name), self.layout.parent / name
                if inner.parent == outer:
                    self.remove(path for path in outer.glob("*") if path != inner)
                shutil.rmtree(outer if inner.parent == outer else inner, ignore_errors=True)
                self._discarded.remove(name)
