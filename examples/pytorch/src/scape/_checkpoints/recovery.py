# SPDX-License-Identifier: Apache-2.0
"""Agrees on the checkpoint from which a job resumes, and brings each rank the files it needs."""

from collections.abc import Callable, Collection, Iterable
from copy import deepcopy
from itertools import chain
from math import prod
from typing import Any, TypeVar

from .. import _core
from .._comm.error_text import without_prefix
from .._comm.notices import announce, log
from .._comm.side_channel import SideChannel, in_background
from .folder import FIRST_SAVE, CheckpointError, Key, Part, first_missing
from .saved import SavedCheckpoint
from .sites import Sites

# A site gives up so many steps rather than restart the moments of a lost site's shards.
MOST_STEPS_LOST = 100

T = TypeVar("T")


def expect_none(failures: Iterable[str | None], cause: Exception | None = None) -> None:
    """Raises CheckpointError for the first of the ranks' messages, if there is one."""
    for rank, text in enumerate(failures):
        if text:
            raise CheckpointError(f"scape, rank {rank}: {text}") from cause


def gathered(channel: SideChannel, work: Callable[[], T]) -> list[T]:
    """Collective. Returns what `work` returns on each rank, which must be plain data. If it fails
    on one rank, all raise CheckpointError."""
    try:
        result = work()
    except Exception as error:  # The other ranks must learn of every error.
        reports = channel.gather((without_prefix(error) or repr(error), None))
        expect_none((failure for failure, _ in reports), error)
        raise
    failures, results = zip(*channel.gather((None, result)))
    expect_none(failures)
    return [*results]


def together(channel: SideChannel, work: Callable[[], T]) -> T:
    """Collective. Like gathered(), but each rank keeps its result."""
    results: list[T] = []
    gathered(channel, lambda: results.append(work()))
    return results[0]


def warn(sites: Sites, text: str) -> None:
    """Logs what all ranks know, once at each site."""
    if sites.is_first:
        log.warning("scape: %s", text)


class Recovery:
    """Finds the checkpoint to load, up to step `last`. That is the newest of which some site has
    each file intact. If a site is lost and there is none, or it is far older, it is the newest
    whose weights remain. All methods are collective, and raise on all ranks or on none.

    Attributes:
        found: the files of each site.
        key: that checkpoint, or None if training starts anew.
        present: the saved ranks whose files remain, if some are lost.
    """

    def __init__(self, sites: Sites, last: int | None, is_exact: bool = False) -> None:
        """With `is_exact`, it gives up no step for the sake of a whole checkpoint."""
        self._sites, folder = sites, sites.folder
        every = gathered(
            sites.channel,
            lambda: (folder.listing(), folder.records(), FIRST_SAVE in folder.names()),
        )
        listings, records, are_new = zip(*every)
        self.found, self._records = sites.merged(listings), [*{*chain(*records)}]
        self._intact, self._is_first_save = deepcopy(self.found), all(are_new)
        self._faults: list[str] = []
        self._headers: dict[Key, dict[int, Any]] = {}
        self._contents: dict[tuple[Key, int], Part] = {}  # This rank has verified these.
        self.key: Key | None = None
        self.present: list[int] | None = None
        for key in _core.checkpoints_to_try(self.found, self._records, last):
            self._verify(key)
            if len(self._held(key)) == key[3]:
                self.key = key
                break
        self._consider_going_alone(last, is_exact)
        if self.key is None:
            has_lost_files = any(each and not is_new for each, is_new in zip(listings, are_new))
            self._expect_nothing_lost(has_lost_files, last)
        elif sites.is_first and self.key not in self.found[sites.own]:
            announce(f"{folder.path} lacks step {self.key[1]}, which is fetched from another site")
        self._explain(last)

    def opened(self) -> SavedCheckpoint:
        key, folder, contents = self.key, self._sites.folder, self._contents
        assert key is not None
        return SavedCheckpoint(
            lambda i: contents.get((key, i)) or folder.read(key, i), self.present
        )

    def header(self, rank: int) -> dict[str, Any] | None:
        """Returns the main entries of a saved rank's header, before any file is fetched."""
        assert self.key is not None
        return self._headers[self.key].get(rank)

    def fetch(self, parts: Collection[int]) -> None:
        """Gives this rank's folder those of these files that some site has, and replaces the
        corrupt ones."""
        sites, failures = self._sites, []
        key = self.key
        assert key is not None
        needed = self._held(key).intersection([*parts, *self.found[sites.own].get(key, ())])
        wanted = sites.merged(sites.channel.gather({key: needed}))
        by_site = {site: listing[key] for site, listing in wanted.items()}
        copies = sites.start_copies(key, self._intact, by_site, lambda e: failures.append(str(e)))
        if copies is not None:
            *_, reports = sites.meet(copies, lambda: failures[:1])
            for copy in copies:
                copy.result()
            expect_none(next(iter(report), None) for report in reports)
        for site, fetched in by_site.items():
            self._intact[site].setdefault(key, set()).update(fetched)

    def _held(self, key: Key) -> set[int]:
        return {part for listing in self._intact.values() for part in listing.get(key, ())}

    def _verify(self, key: Key) -> None:
        if key in self._headers:
            return
        sites, own = self._sites, self._sites.channel.rank
        parts = [p for p in self.found[sites.own].get(key, ()) if sites.keeper(sites.own, p) == own]

        def examine() -> dict[int, Any]:
            """Returns a message for each corrupt file, and a summary of each rank's intact one."""
            found: dict[int, Any] = {}
            for part in parts:
                if isinstance(content := sites.folder.verified(key, part), str):
                    found[part] = content
                    continue
                if "place" in content.header:
                    found[part] = _summary(content.header, part)
                if part == own or part not in found:  # Little of another rank's file is read again.
                    self._contents[key, part] = content
            return found

        check = in_background(examine)
        *_, _ = sites.meet([check], lambda: None)
        self._headers[key] = {}
        for rank, report in enumerate(gathered(sites.channel, check.result)):
            for part, each in report.items():
                if isinstance(each, str):
                    self._intact[sites.of_rank[rank]][key].discard(part)
                    self._faults.append(f"rank {rank}: {each}")
                else:
                    self._headers[key][part] = each

    def _consider_going_alone(self, last: int | None, is_exact: bool) -> None:
        whole = self.key
        padded = {s: {k: {*range(k[3])} for k in listing} for s, listing in self.found.items()}
        for key in _core.checkpoints_to_try(padded, self._records, last):
            if key == whole:
                return
            if whole and 0 <= key[1] - whole[1] <= MOST_STEPS_LOST * (not is_exact):
                continue
            self._verify(key)
            held = self._held(key)
            headers = {r: h for r, h in sorted(self._headers[key].items()) if h["files"] <= held}
            if not _has_the_weights([*headers.values()]):
                continue
            # If all sites are here, a kill has interrupted this save, and no progress is lost.
            if whole is None:
                here = len(self.found) * self._is_first_save
            else:
                runs = ({(k[0], k[2]) for k in listing} for listing in self.found.values())
                here = sum((key[0], key[2]) in each for each in runs)
            if here < next(iter(headers.values()))["sites"]:
                self.key, self.present = key, [*headers]
                return

    def _expect_nothing_lost(self, has_files: bool, last: int | None) -> None:
        folder, keys = self._sites.folder.path, [k for each in self.found.values() for k in each]
        if self._faults:
            reason = "; ".join(self._faults)
        elif keys and last is not None and min(key[1] for key in keys) > last:
            reason = f"the oldest is of step {min(key[1] for key in keys)}, after step {last}"
        elif has_files or _core.checkpoints_to_try(self.found, []):
            key = max(key for key in keys if last is None or key[1] <= last)
            reason = f"{first_missing(self.found.values(), key)} is at no site of this job"
        else:
            return
        raise CheckpointError(f"scape: no checkpoint in {folder} can be loaded: {reason}")

    def _explain(self, last: int | None) -> None:
        """Says why the newest files are not loaded as they are."""
        reached, listings = self.key or (0, 0, 0, 0), self.found.values()
        later = {key for each in listings for key in each if key[:2] >= reached[:2]}
        later.difference_update(_core.checkpoints_to_try(self.found, []))
        reasons = self._faults + [
            f"{first_missing(listings, key)} is at no site of this job"
            for key in sorted(later)
            if last is None or key[1] <= last
        ]
        if self.present:
            reasons.append(
                f"only the files of ranks {self.present} remain, without the last update"
            )
        elif self._faults and len(self.found) > 1:
            reasons.append("a corrupt file is replaced where another site has it")
        if reasons:
            warn(self._sites, "; ".join([f"step {reached[1]} is loaded", *reasons]))


def _summary(header: dict[str, Any], part: int) -> dict[str, Any]:
    names = "ranks", "sites", "partitions", "node", "place", "shards"
    files = {part, *(each[0] for each in header["tensors"])}
    return {**{n: header[n] for n in names}, "files": files, "optimizers": [*header["optimizers"]]}


def _has_the_weights(headers: list[dict[str, Any]]) -> bool:
    """Whether these ranks have each partition of the model, each position within a node, and
    every element of every DTensor."""
    positions = {(each["place"][0], each["place"][1] % each["node"]) for each in headers}
    lacking: dict[str, int] = {}
    for path, shape, _, sizes in {str(x): x for h in headers for x in h["shards"]}.values():
        lacking[path] = lacking.get(path, prod(shape)) - prod(sizes)
    needed = headers[0]["partitions"] * headers[0]["node"] if headers else 1
    return len(positions) >= needed and max(lacking.values(), default=0) <= 0
