# SPDX-License-Identifier: Apache-2.0
"""Names, lists, writes and verifies the files of a folder. docs/formats.md has their format."""

import errno
import json
import os
import re
import zipfile
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import torch

from .._comm.hashes import hashes_of
from .._comm.lifeline import PeerError
from .migrations import upgraded_header

FORMAT = 2
MOST_PARTS = 1 << 20
SUPERSEDED = "superseded"
RUNS = "runs"  # This subfolder has an empty file for each run, whose name says what it continues.
# This empty file exists until the sites have completed a checkpoint. It tells an interrupted first
# save, after which training starts anew, from a checkpoint that has lost files.
FIRST_SAVE = "first-save-in-progress"
_NAME = re.compile(r"run-(\d{1,15})-(\d{1,10})\.step-(\d{1,18})\.part-(\d{1,7})-of-(\d{1,7})\.pt")
_TEMPORARY = ".scape-"

# This is (run, step, id, parts), as C++'s checkpoint_set, whose `ranks` counts the files.
Key = tuple[int, int, int, int]
Listing = dict[Key, set[int]]


class CheckpointError(RuntimeError):
    """A checkpoint cannot be saved or loaded. The message names the file or the cause."""


class Part(NamedTuple):
    """One file's content. The tensors of a file that was read are mapped into memory."""

    header: dict[str, Any]
    tensors: list[torch.Tensor]


def file_name(key: Key, part: int) -> str:
    run, step, run_id, parts = key
    return f"run-{run}-{run_id}.step-{step}.part-{part}-of-{parts}.pt"


def is_complete(listing: Listing, key: Key) -> bool:
    return len(listing.get(key, ())) == key[3]


def first_missing(listings: Iterable[Listing], key: Key) -> str:
    """Returns the name of the first file of a checkpoint that no listing has."""
    held = {part for listing in listings for part in listing.get(key, ())}
    return file_name(key, next(part for part in range(key[3]) if part not in held))


def sync(path: Path) -> None:
    """Makes a file or a folder durable. Some file systems cannot sync a folder, and need not."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL or not path.is_dir():
            raise
    finally:
        os.close(descriptor)


def serialize(key: Key, part: int, content: Part, file: BinaryIO) -> None:
    own = {"format": FORMAT, "name": file_name(key, part), "hashes": _hashes(content.tensors)}
    torch.save((json.dumps({**own, **content.header}), content.tensors), file)


def _hashes(tensors: list[torch.Tensor]) -> list[int]:
    """These are several times quicker to verify than the archive's own CRC-32s."""
    return hashes_of(tensors, torch.device("cpu"))


def _read(path: Path) -> Part:
    header, tensors = torch.load(path, "cpu", weights_only=True, mmap=True)
    return Part(upgraded_header(json.loads(header)), tensors)


def _verified(path: Path, key: Key, part: int) -> Part | str:
    """Returns a file's content, or what is wrong with it."""
    try:
        with zipfile.ZipFile(path) as archive:
            for name in archive.namelist():
                with archive.open(name) as member:
                    member.read(0 if "/data/" in name else -1)
            header, tensors = content = _read(path)
            has_hashes = header["format"] == FORMAT
            if header["hashes"] != _hashes(tensors) if has_hashes else archive.testzip():
                return "a checksum does not match"
        if header["name"] != file_name(key, part) or not 0 < header["ranks"] <= key[3]:
            return "its header does not match its name"
    except Exception as error:  # Corrupt bytes can raise any error in zipfile and in torch.
        if os.strerror(errno.ENOMEM) in str(error) and "mmap" in str(error):
            raise CheckpointError(f"there is too little memory to map {path}: {error}") from error
        return str(error).partition("\n")[0] or type(error).__name__
    return content


class Folder:
    """The checkpoint folder as this rank sees it. Several ranks may share it."""

    sets_aside = True  # This says whether prune() moves other runs' checkpoints to SUPERSEDED.

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path).expanduser().absolute()

    def file(self, key: Key, part: int) -> Path:
        return self.path / file_name(key, part)

    def names(self) -> list[str]:
        try:
            return os.listdir(self.path)
        except FileNotFoundError:
            return []
        except OSError as error:
            raise CheckpointError(f"cannot read the folder {self.path}: {error}") from error

    def listing(self) -> Listing:
        found: Listing = {}
        for match in filter(None, map(_NAME.fullmatch, self.names())):
            run, run_id, step, part, parts = map(int, match.groups())
            key = run, step, run_id, parts
            is_valid = run > 0 and run_id < 1 << 32 and part < parts <= MOST_PARTS
            if is_valid and match[0] == file_name(key, part):
                found.setdefault(key, set()).add(part)
        return found

    def verified(self, key: Key, part: int) -> Part | str:
        """Reads a whole file. Returns its content, or a message that names it if it is corrupt."""
        content = _verified(path := self.file(key, part), key, part)
        if isinstance(content, str):
            return f"{path} is corrupt or cannot be read ({content})"
        if (number := content.header["format"]) > FORMAT:
            raise CheckpointError(f"{path} has format {number}, which needs a later scape")
        return content

    def read(self, key: Key, part: int) -> Part:
        """Opens a file that some rank has verified."""
        return _read(self.file(key, part))

    def write(self, key: Key, part: int, content: Part, writer: str) -> None:
        self._put(key, part, partial(serialize, key, part, content), writer)

    def write_copy(self, key: Key, part: int, chunks: Iterable[memoryview], writer: str) -> None:
        """Keeps the file only if it is intact. A PeerError from `chunks` passes through."""

        def copy(file: BinaryIO) -> None:
            file.writelines(chunks)
            file.flush()
            if isinstance(fault := _verified(Path(file.name), key, part), str):
                raise ValueError(f"the copy from another site is corrupt: {fault}")

        self._put(key, part, copy, writer)

    def _put(self, key: Key, part: int, fill: Callable[[BinaryIO], None], writer: str) -> None:
        """Makes a file appear whole and durably, or raises CheckpointError."""
        path = self.file(key, part)
        draft = path.with_name(f"{_TEMPORARY}{writer}-{path.name}")
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with draft.open("wb") as file:
                fill(file)
                file.flush()
                os.fsync(file.fileno())
            draft.replace(path)
            sync(path.parent)
        except (OSError, RuntimeError, ValueError) as error:
            with suppress(OSError):
                draft.unlink()
            if isinstance(error, PeerError):
                raise
            # torch hides a failed write behind an error of its own.
            cause = error.__context__ if isinstance(error.__context__, OSError) else error
            raise CheckpointError(f"cannot write {path}: {cause}") from error

    def temporary(self, name: str) -> Path:
        return self.path / f"{_TEMPORARY}{name}"

    def touch(self, path: Path) -> None:
        """Makes an empty file if it can. On a full disk, the next write reports the cause."""
        with suppress(OSError):
            self.path.mkdir(parents=True, exist_ok=True)
            path.touch()

    def remove(self, paths: Iterable[Path]) -> None:
        for path in paths:
            with suppress(OSError):  # The next save tries again.
                path.unlink()

    def remove_drafts(self, but_of: str) -> None:
        """Deletes the temporary files of writers whose names do not begin with `but_of`."""
        names = (name for name in self.names() if name.startswith(_TEMPORARY))
        self.remove(self.path / n for n in names if not n.startswith(_TEMPORARY + but_of))

    def records(self) -> list[str]:
        return Folder(self.path / RUNS).names()

    def add_records(self, names: Iterable[str]) -> None:
        try:
            (folder := self.path / RUNS).mkdir(parents=True, exist_ok=True)
            for name in {*names} - {*self.records()}:
                (folder / Path(name).name).touch()
            sync(folder)
        except OSError as error:
            raise CheckpointError(f"cannot write to {folder}: {error}") from error

    def prune(
        self, here: Listing, foreign: list[Key], replaced: list[Key], complete: list[Key]
    ) -> None:
        """Sets the `foreign` checkpoints aside, and deletes the `replaced` ones. `here` has this
        site's files, and `complete` the checkpoints of which some site has each file."""
        for path in (self.file(key, part) for key in foreign for part in here[key]):
            with suppress(OSError):  # The next save tries again.
                (self.path / SUPERSEDED).mkdir(exist_ok=True)
                path.replace(self.path / SUPERSEDED / path.name)
        self.remove(self.file(key, part) for key in replaced for part in here[key])
