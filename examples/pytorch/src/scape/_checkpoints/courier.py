# SPDX-License-Identifier: Apache-2.0
"""The background work of a save: writing, copying to the other sites, and pruning.

One thread per rank runs rounds until every save is served. A round copies the newest complete
checkpoint, so on a slow link the copies skip some saves, and no save waits for them.
"""

import io
import threading
from collections.abc import Collection, Iterator
from concurrent import futures
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

from .. import _core
from .._comm.lifeline import PeerError
from .._comm.notices import announce, log
from .._comm.side_channel import BACKGROUND, in_background
from .folder import FIRST_SAVE, CheckpointError, Key, Listing, Part, is_complete, serialize
from .sites import BySite, Sites, Unwritten


class Run(NamedTuple):
    """A run lasts from its first save until the next load, or until the ranks change or go back.

    Attributes:
        record: its file's name in the subfolder of runs.
        records: that name, and those of all earlier runs.
    """

    number: int
    id: int
    record: str
    records: list[str]


def _union(first: Listing, second: Listing) -> Listing:
    return {key: first.get(key, set()) | second.get(key, set()) for key in {*first, *second}}


class Courier:
    """Runs the rounds of one set of ranks. It appends to `failures` a message for each file that
    this rank cannot write."""

    def __init__(self, sites: Sites, keep: int, failures: list[str]) -> None:
        self.sites, self._keep, self._failures = sites, keep, failures
        self._run: Run | None = None
        self._last: Key | None = None
        # These are the checkpoint that this rank is writing, and the last that it has written.
        self._writing: Key | None = None
        self._written: Key | None = None
        self._unwritten: dict[Key, dict[int, bytes]] = {}  # These are of the last save alone.
        self._writes: list[futures.Future[None]] = []
        self._worker: futures.Future[None] | None = None
        # All ranks make the same requests. One is ready once this rank's files are written.
        self._lock, self._requested, self._ready, self._served = threading.Lock(), 0, 0, 0

    def save(self, run: Run, key: Key, parts: dict[int, Part]) -> None:
        """Writes this rank's `parts`, and then empties that dict."""
        self._run, self._last, self._writing, self._unwritten = run, key, key, {}
        with self._requesting():
            self._writes = [in_background(partial(self._write, key, parts))]

    def spread(self, key: Key) -> None:
        """Completes a checkpoint at all sites. Without a run, it deletes nothing."""
        self.wait_for_writes()
        with self._requesting():
            self._last, self._ready = key, self._ready + 1

    def end_run(self) -> None:
        self.wait()
        self._run = self._last = self._written = None

    def wait_for_writes(self) -> None:
        for write in self._writes:
            write.result()

    def wait(self) -> None:
        """Waits for the copies too. Raises PeerError if a rank was lost before they ended."""
        self.sites.throttle.is_awaited = True
        try:
            self.wait_for_writes()
            if self._worker is not None:
                self._worker.result()
        finally:
            self.sites.throttle.is_awaited = False

    def close(self, reason: str) -> None:
        self.sites.channel.close(reason)
        with suppress(PeerError, CheckpointError):
            self.wait()

    @contextmanager
    def _requesting(self) -> Iterator[None]:
        with self._lock:
            is_idle = self._served == self._requested
            self._requested += 1
            yield
            if is_idle:
                self.sites.throttle.is_busy = True
                self._worker = in_background(self._serve)

    def _serve(self) -> None:
        try:
            while True:
                served = self._round()
                with self._lock:
                    self._served = served
                    if self._served == self._requested:
                        self.sites.throttle.is_busy = False
                        return
        except Exception as error:
            self.sites.throttle.is_busy = False
            self.sites.channel.close(str(error))
            raise

    def _write(self, key: Key, parts: dict[int, Part]) -> None:
        try:
            for part in sorted(parts):  # The rank's own file is first, as no other has it.
                self.sites.folder.write(key, part, parts[part], self.sites.writer)
                del parts[part]
            self._written = key
        except CheckpointError as error:
            self._note_failure(error)
            contents = {}
            for part in [*parts] if len(self.sites.ranks) > 1 else ():
                serialize(key, part, parts.pop(part), file := io.BytesIO())
                contents[part] = file.getvalue()
            self._unwritten = {key: contents}
        finally:
            parts.clear()
            self._writing, self._ready = None, self._ready + 1
            self.sites.news.set()

    def _note_failure(self, error: CheckpointError) -> None:
        log.error("scape, rank %d: %s", self.sites.channel.rank, error)
        self._failures.append(str(error))

    def _round(self) -> int:
        """Collective. Returns how many of the requests are served."""
        held, served, lasts = self._tidy_during(self._writes)
        sites, own = self.sites, self._unwritten
        every = sites.channel.gather({key: set(files) for key, files in own.items()}, BACKGROUND)
        known = sites.merged([*map(_union, (held[site] for site in sites.of_rank), every)])
        newest = max(filter(None, lasts))
        complete = _core.checkpoints_to_try(known, [])
        ours = [key for key in complete if (key[0], key[2]) == (newest[0], newest[2])]
        if not (ours := [key for key in ours if key <= newest]):
            return served
        key, whole = max(ours), dict.fromkeys(held, range(max(ours)[3]))
        holders = {part: rank for rank, each in enumerate(every) for part in each.get(key, ())}
        unwritten = Unwritten(holders, own.get(key, {}))
        copies = sites.start_copies(key, held, whole, self._note_failure, unwritten)
        if copies is not None:
            held, *_ = self._tidy_during(copies, key)
            for copy in copies:
                copy.result()
            if sites.is_first and is_complete(held[sites.own], key):
                announce(f"{sites.folder.path} holds step {key[1]} whole")
        return served

    def _tidy_during(
        self, work: Collection[futures.Future[Any]], copied: Key | None = None
    ) -> tuple[BySite, int, tuple[Key | None, ...]]:
        """Collective. Prunes until all ranks' `work` has ended. Returns the files by then, the
        count of requests that are ready on all ranks, and each rank's last checkpoint."""
        sites, folder = self.sites, self.sites.folder

        def report() -> tuple[Any, ...]:
            # The listing comes last, so that it has all files of a write that has ended.
            return self._ready, self._last, [self._writing, self._written], folder.listing()

        for reports in sites.meet(work, report):
            ready, lasts, in_use, listings = zip(*reports)
            held, run = sites.merged(listings), self._run
            if sites.is_first and run is not None:
                if complete := _core.checkpoints_to_try(held, []):
                    folder.remove([folder.path / FIRST_SAVE])
                how, here = (held, sites.own, run.records, run.record), held[sites.own]
                needed = {copied, *(key for keys in in_use for key in keys)}
                replaced = _core.checkpoints_to_delete(*how, self._keep - 1, [*needed - {None}])
                folder.prune(here, _core.checkpoints_to_set_aside(*how), replaced, complete)
        return held, min(ready), lasts
