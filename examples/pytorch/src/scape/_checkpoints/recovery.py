# SPDX-License-Identifier: Apache-2.0
"""Agrees on the checkpoint from which a job resumes, and brings each rank the files it needs."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from copy import deepcopy
from functools import partial
from typing import TypeVar

from .. import _core
from .._comm.error_text import without_prefix
from .._comm.notices import announce, log
from .._comm.side_channel import SideChannel, in_background
from .folder import FIRST_SAVE, SUPERSEDED, CheckpointError, Key, Listing, first_missing
from .sites import BySite, Sites

T = TypeVar("T")


def expect_none(failures: Iterable[str | None], cause: Exception | None = None) -> None:
    """Raises CheckpointError for the first of the ranks' messages, if there is one."""
    for rank, text in enumerate(failures):
        if text:
            raise CheckpointError(f"scape, rank {rank}: {text}") from cause


def together(channel: SideChannel, work: Callable[[], T]) -> T:
    """Collective. Calls `work`, and raises CheckpointError on all ranks if it fails on one."""
    try:
        result = work()
    except Exception as error:  # The other ranks must learn of every error.
        expect_none(channel.gather(without_prefix(error) or repr(error)), error)
        raise
    expect_none(channel.gather(None))
    return result


def warn(sites: Sites, text: str) -> None:
    """Logs what all ranks know, once at each site."""
    if sites.is_first:
        log.warning("scape: %s", text)


def _foreign(sites: Sites, held: BySite, histories: Sequence[list[Key]], parent: Key) -> Listing:
    """Returns this site's checkpoints that may be no predecessors of `parent`."""
    known = sites.merged([{key: set() for key in history} for history in histories])
    both = {site: {**known[site], **listing} for site, listing in held.items()}
    return {k: held[sites.own][k] for k in _core.checkpoints_to_set_aside(both, sites.own, parent)}


def set_aside(sites: Sites, held: BySite, histories: Sequence[list[Key]], parent: Key) -> None:
    """Moves away what a run that continues `parent` must not delete. `histories` has each rank's
    Folder.history()."""
    if sites.is_first and (files := _foreign(sites, held, histories, parent)):
        sites.folder.set_aside(files)
        steps = ", ".join(str(key[1]) for key in files)
        place = sites.folder.path / SUPERSEDED
        warn(sites, f"this run does not continue the checkpoints of steps {steps}, now in {place}")


class Recovery:
    """Finds the newest checkpoint, up to step `last`, of which some site has each file intact. All
    methods are collective, and raise on all ranks or on none.

    Attributes:
        key: that checkpoint, or None if training starts anew.
    """

    def __init__(self, sites: Sites, last: int | None) -> None:
        self._sites, folder = sites, sites.folder
        own = together(
            sites.channel,
            lambda: (folder.listing(), folder.history(), FIRST_SAVE in folder.names()),
        )
        listings, self._histories, are_new = zip(*sites.channel.gather(own))
        self._found = sites.merged(listings)
        self._intact = deepcopy(self._found)
        self._corrupt: Listing = {}  # These are at this site.
        faults: list[str] = []
        self.key: Key | None = None
        for key in _core.checkpoints_to_try(self._found, last):
            faults += self._verify(key)
            if key in _core.checkpoints_to_try(self._intact):
                self.key = key
                break
        if self.key is None:
            has_lost_files = any(each and not is_new for each, is_new in zip(listings, are_new))
            self._expect_nothing_lost(faults, has_lost_files, last)
        elif sites.is_first and self.key not in self._found[sites.own]:
            announce(f"{folder.path} lacks step {self.key[1]}, which is fetched from another site")
        self._explain(faults, last)

    def fetch(self, parts: Collection[int]) -> None:
        """Makes sure that this rank's folder has these files of the checkpoint."""
        sites, failures = self._sites, []
        assert (key := self.key) is not None
        wanted = sites.merged(sites.channel.gather({key: set(parts)}))
        by_site = {site: listing[key] for site, listing in wanted.items()}
        if sites.is_first and not by_site[sites.own] <= self._intact[sites.own].get(key, set()):
            # Once the site has such a file, a start after a kill would take these for predecessors.
            foreign = _foreign(sites, self._found, self._histories, key)
            sites.folder.set_aside(foreign, links_only=True)
        copies = sites.start_copies(key, self._intact, by_site, lambda e: failures.append(str(e)))
        if copies is None:
            return
        *_, reports = sites.meet(copies, lambda: failures[:1])
        for copy in copies:
            copy.result()
        expect_none(next(iter(report), None) for report in reports)
        for site, arrived in by_site.items():
            self._intact[site].setdefault(key, set()).update(arrived)

    def finish(self) -> None:
        """Call it once the checkpoint is loaded. Until then, no file has been moved, so a start
        that fails leaves the next one the same choice."""
        sites = self._sites
        assert (key := self.key) is not None
        if sites.is_first:
            unreplaced = self._corrupt.get(key, set()) - self._intact[sites.own].get(key, set())
            sites.folder.set_aside({key: unreplaced})
        set_aside(sites, self._found, self._histories, key)
        if sites.is_first:
            sites.folder.note_resumed(key)
        sites.channel.gather(None)

    def _verify(self, key: Key) -> list[str]:
        sites, own = self._sites, self._sites.channel.rank
        parts = [
            p for p in self._found[sites.own].get(key, ()) if sites.keeper(sites.own, p) == own
        ]
        check = in_background(partial(_faults_of, sites, key, parts))
        *_, reports = sites.meet([check], lambda: check.result() if check.done() else {})
        for site, faults in zip(sites.of_rank, reports):
            self._intact[site].get(key, set()).difference_update(faults)
            if site == sites.own:
                self._corrupt.setdefault(key, set()).update(faults)
        return [f"rank {r}: {text}" for r, faults in enumerate(reports) for text in faults.values()]

    def _expect_nothing_lost(self, faults: list[str], has_files: bool, last: int | None) -> None:
        folder, complete = self._sites.folder.path, _core.checkpoints_to_try(self._found)
        if faults:
            reason = "; ".join(faults)
        elif complete:
            reason = f"the oldest is of step {min(key[1] for key in complete)}, after step {last}"
        elif has_files:
            newest = max(key for listing in self._found.values() for key in listing)
            reason = f"{first_missing(self._found.values(), newest)} is at no site of this job"
        else:
            return
        raise CheckpointError(f"scape: no checkpoint in {folder} can be loaded: {reason}")

    def _explain(self, faults: list[str], last: int | None) -> None:
        """Says why training does not resume from the newest files as they are."""
        reached, listings = self.key or (0, 0, 0, 0), self._found.values()
        later = {key for each in listings for key in each if key[:2] > reached[:2]}
        later.difference_update(_core.checkpoints_to_try(self._found))
        reasons = [
            f"{first_missing(listings, key)} is at no site of this job"
            for key in sorted(later)
            if last is None or key[1] <= last
        ]
        if faults or reasons:
            text = "; ".join(faults + reasons)
            repair = ". A corrupt file is replaced where another site has it" if faults else ""
            warn(self._sites, f"training resumes from step {reached[1]}; {text}{repair}")


def _faults_of(sites: Sites, key: Key, parts: list[int]) -> dict[int, str]:
    return {part: fault for part in parts if (fault := sites.folder.fault_of(key, part))}
