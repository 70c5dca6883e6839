# SPDX-License-Identifier: Apache-2.0
"""Ties rank files to a Lightning checkpoint, which is one file in a folder that others share.

Their stem has a random part, so an interrupted save leaves the earlier checkpoint whole. They are
deleted with the file that refers to them, and stay if a script has moved that away.
"""

from __future__ import annotations

import re
import uuid
import zipfile

from ..._host import rank_files


class CheckpointFiles:
    def __init__(self, checkpoint: rank_files.Location) -> None:
        self.folder, self._name = rank_files.Folder.of(checkpoint)

    def new_stem(self) -> str:
        return f"{self._name}.{uuid.uuid4().hex[:8]}"

    def stems_in_use(self) -> set[str]:
        """Returns the stems of the rank files with the checkpoint's name that it refers to."""
        stems = set(self._all().values())
        if not (stems and self.folder.has(self._name)):
            return set()
        # A search in the pickle, since loading it would read all weights and might run code.
        try:
            with self.folder.fs.open(self.folder.path(self._name), "rb") as file:
                archive = zipfile.ZipFile(file)
                pickles = [archive.read(n) for n in archive.namelist() if n.endswith("/data.pkl")]
        except zipfile.BadZipFile:
            return set()
        return {stem for stem in stems if any(stem.encode() in data for data in pickles)}

    def remove_unused(self, stems: set[str]) -> None:
        unused = stems - self.stems_in_use()
        self.folder.remove(name for name, stem in self._all().items() if stem in unused)

    def _all(self) -> dict[str, str]:
        return self.folder.rank_files(rf"{re.escape(self._name)}\.[0-9a-f]{{8}}")
