# SPDX-License-Identifier: Apache-2.0
"""The background work of a save: writing, copying to the other sites, and pruning.

Each save queues one round on all ranks. A round copies the newest complete checkpoint, so on a
slow link the copies skip some saves, and no save waits for them.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Collection
from concurrent import futures
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from .. import _core
from .._comm.lifeline import PeerError
from .._comm.notices import log
from .._comm.side_channel import BACKGROUND, in_background
from .folder import FIRST_SAVE, CheckpointError, Key, Listing, Part, is_complete, serialize
from .sites import BySite, Sites, Unwritten


class Run(NamedTuple):
    """A run lasts from a load, or a first save, until the ranks change.

    Attributes:
        seen: the files that this rank's folder had when the run began.
        parent: the checkpoint that the run continues, if any.
    """

    number: int
    id: int
    seen: Listing
    parent: Key | None


def _union(first: Listing, second: Listing) -> Listing:
    return {key: first.get(key, set()) | second.get(key, set()) for key in {*first, *second}}


class Courier:
    """Runs the rounds of one set of ranks. It appends to `failures` a message for each file that
    this rank cannot write."""

    def __init__(self, sites: Sites, keep: int, failures: list[str]) -> None:
        self.sites, self._keep, self._failures = sites, keep, failures
        self._busy: list[Key] = []  # These are being written or copied, or are about to be.
        self._unwritten: dict[Key, dict[int, bytes]] = {}  # These are of the last save alone.
        self._writes: list[futures.Future[None]] = []
        self._rounds: list[futures.Future[None]] = []

    def save(self, run: Run, key: Key, parts: dict[int, Part]) -> None:
        """Writes this rank's `parts`, and then empties that dict."""
        self._busy.append(key)
        self._unwritten = {}
        self._writes = [in_background(partial(self._write, key, parts))]
        self._queue(partial(self._round, run, self._writes))

    def spread(self) -> None:
        """Completes the newest checkpoint at all sites, and deletes nothing."""
        self._queue(partial(self._round, None, []))

    def wait_for_writes(self) -> None:
        for write in self._writes:
            write.result()

    def wait(self) -> None:
        """Waits for the copies too. Raises PeerError if a rank was lost before they ended."""
        self.sites.throttle.is_awaited = True
        try:
            self.wait_for_writes()
            for last in self._rounds:
                last.result()
        finally:
            self.sites.throttle.is_awaited = False

    def close(self, reason: str) -> None:
        self.sites.channel.close(reason)
        with suppress(PeerError, CheckpointError):
            self.wait()

    def _queue(self, work: Callable[[], None]) -> None:
        def run(before: list[futures.Future[None]]) -> None:
            try:
                while before:
                    before.pop().result()
                self.sites.throttle.is_busy = True
                work()
            except Exception as error:
                self.sites.channel.close(str(error))
                raise
            finally:
                self.sites.throttle.is_busy = False

        self._rounds = [in_background(partial(run, [*self._rounds]))]

    def _write(self, key: Key, parts: dict[int, Part]) -> None:
        try:
            for part in sorted(parts):  # The rank's own file is first, as no other has it.
                self.sites.folder.write(key, part, parts[part], self.sites.writer)
                del parts[part]
        except CheckpointError as error:
            self._note_failure(error)
            contents = {}
            for part in [*parts] if len(self.sites.ranks) > 1 else ():
                serialize(key, part, parts.pop(part), file := io.BytesIO())
                contents[part] = file.getvalue()
            self._unwritten = {key: contents}
        finally:
            parts.clear()

    def _note_failure(self, error: CheckpointError) -> None:
        log.error("scape, rank %d: %s", self.sites.channel.rank, error)
        self._failures.append(str(error))

    def _round(self, run: Run | None, writes: list[futures.Future[None]]) -> None:
        held = self._tidy_during(writes, run)
        if run is not None:
            self._busy.pop(0)
        sites, own = self.sites, self._unwritten
        every = sites.channel.gather({key: set(files) for key, files in own.items()}, BACKGROUND)
        known = sites.merged([*map(_union, (held[site] for site in sites.of_rank), every)])
        if not (order := _core.checkpoints_to_try(known)):
            return
        key, whole = order[0], dict.fromkeys(held, range(order[0][3]))
        holders = {part: rank for rank, each in enumerate(every) for part in each.get(key, ())}
        unwritten = Unwritten(holders, own.get(key, {}))
        copies = sites.start_copies(key, held, whole, self._note_failure, unwritten)
        if copies is not None:
            self._tidy_during(copies, run, [key])
            for copy in copies:
                copy.result()

    def _tidy_during(
        self, work: Collection[futures.Future[Any]], run: Run | None, copied: Collection[Key] = ()
    ) -> BySite:
        """Collective. Prunes until all ranks' `work` has ended, and returns the files by then."""
        sites, folder = self.sites, self.sites.folder
        for reports in sites.meet(work, lambda: (folder.listing(), [*self._busy])):
            held = sites.merged([listing for listing, _ in reports])
            here = held[sites.own]
            if sites.is_first and any(is_complete(here, key) for key in here):
                folder.remove([folder.path / FIRST_SAVE])
            if sites.is_first and run is not None:
                busy = [*{*copied, *(key for _, keys in reports for key in keys)}]
                how = run.number, run.id, self._keep - 1, run.seen, run.parent, busy
                for key in _core.checkpoints_to_delete(held, sites.own, *how):
                    folder.remove(folder.file(key, part) for part in here[key])
        return held
