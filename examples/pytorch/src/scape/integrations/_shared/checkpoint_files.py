# SPDX-License-Identifier: Apache-2.0
"""Tracks the per-rank state files of a Lightning checkpoint.

A checkpoint is one file in a folder that it shares with other checkpoints. The names of its rank
files begin with a stem that has a random part, so an interrupted save cannot overwrite the files of
an earlier one. Rank files are deleted with the checkpoint that refers to them, and are kept if a
script has moved that checkpoint away.
"""

import re
import uuid
import zipfile

from ..._frameworks import rank_files


class CheckpointFiles:
    def __init__(self, checkpoint: rank_files.Location) -> None:
        self.folder, self._name = rank_files.Folder.of(checkpoint)

    def new_stem(self) -> str:
        return f"{self._name}.{uuid.uuid4().hex[:8]}"

    def stems_in_use(self) -> set[str]:
        """Returns the stems of the rank files that are named after the checkpoint and to which it
        currently refers.
        """
        stems = set(self._all().values())
        if not (stems and self.folder.has(self._name)):
            return set()
        # Search the pickle's bytes, since loading it would read all weights and might run code.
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
