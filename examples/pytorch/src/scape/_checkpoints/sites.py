# SPDX-License-Identifier: Apache-2.0
"""Finds the ranks that share a folder, and copies files between the folders."""

import io
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent import futures
from functools import partial
from typing import Any, BinaryIO, NamedTuple

from .. import _core
from .._comm.side_channel import BACKGROUND, SideChannel, in_background
from .._comm.yielding_stream import Receiver, send_files
from .folder import CheckpointError, Folder, Key, Listing
from .throttle import Throttle

LONGEST_PAUSE_SECONDS = 5  # Ranks that wait for long work meet this often.

BySite = dict[int, Listing]


class Unwritten(NamedTuple):
    """The parts that could not be written, and go to the other sites from memory.

    Attributes:
        holders: the rank that has each part.
        contents: this rank's files.
    """

    holders: Mapping[int, int]
    contents: Mapping[int, bytes]


class Sites:
    """The ranks that see the same folder form a site, which has the number of its first rank. The
    constructor is collective.

    Attributes:
        own: this rank's site.
        ranks: each site's ranks.
        writer: the name of this rank in temporary files.
        news: setting it ends this rank's pause in meet().
    """

    def __init__(self, channel: SideChannel, folder: Folder, throttle: Throttle) -> None:
        self.channel, self.folder, self.throttle = channel, folder, throttle
        markers = [folder.temporary(f"{channel.name}-{rank}") for rank in range(channel.size)]
        self.news = threading.Event()
        if channel.size > 1:
            folder.touch(markers[channel.rank])
        try:
            channel.gather(None)
            self.own = next(r for r, m in enumerate(markers) if r == channel.rank or m.exists())
            self.of_rank = channel.gather(self.own)
        finally:
            folder.remove([markers[channel.rank]])
        self.ranks: dict[int, list[int]] = defaultdict(list)
        for rank, site in enumerate(self.of_rank):
            self.ranks[site].append(rank)
        self.writer = f"{channel.name}-{channel.rank}"

    @property
    def is_first(self) -> bool:
        """Whether this rank deletes and moves the files of its site."""
        return bool(self.ranks[self.own][0] == self.channel.rank)

    def keeper(self, site: int, part: int) -> int:
        """Returns the rank of `site` that verifies, sends or receives a file."""
        return self.ranks[site][part % len(self.ranks[site])]

    def merged(self, listings: Sequence[Listing]) -> BySite:
        """Combines the listings of all ranks, each of which is sure to show its own files."""
        sites: BySite = {site: {} for site in self.ranks}
        for site, listing in zip(self.of_rank, listings):
            for key, parts in listing.items():
                sites[site].setdefault(key, set()).update(parts)
        return sites

    def whole_steps(self, held: BySite, records: list[str]) -> dict[int, int | None]:
        """Returns the step from which each site could restart alone without any loss."""
        orders = {site: _core.checkpoints_to_try({0: each}, records) for site, each in held.items()}
        return {site: order[0][1] if order else None for site, order in orders.items()}

    def meet(
        self, work: Collection[futures.Future[Any]], report: Callable[[], Any]
    ) -> Iterator[list[Any]]:
        """Collective. Yields all ranks' reports every few seconds, and last when the `work` of all
        has ended. So work of any length causes no timeout, and a lost rank is noticed."""
        pause = min(self.channel.timeout.total_seconds() / 4, LONGEST_PAUSE_SECONDS)
        for each in work:
            each.add_done_callback(lambda _: self.news.set())
        is_over = False
        while not is_over:
            if not all(each.done() for each in work):
                self.news.wait(pause)
            self.news.clear()
            is_done = all(each.done() for each in work)
            every = self.channel.gather((is_done, report()), BACKGROUND)
            is_over = all(done for done, _ in every)
            yield [each for _, each in every]

    def start_copies(
        self,
        key: Key,
        held: BySite,
        wanted: Mapping[int, Collection[int]],
        on_failure: Callable[[CheckpointError], None],
        unwritten: Unwritten | None = None,
    ) -> list[futures.Future[None]] | None:
        """Starts this rank's share of giving each site the `wanted` parts of a checkpoint, each of
        which some site or `unwritten` must hold. Returns None if there is nothing to copy. All
        ranks must pass the same arguments. `on_failure` hears of the files that this rank cannot
        write."""
        holders, contents = unwritten or ({}, {})
        routes: dict[tuple[int, int], list[int]] = defaultdict(list)
        for site in sorted(wanted):
            for part in sorted(set(wanted[site]) - held[site].get(key, set())):
                sources = [other for other in sorted(held) if part in held[other].get(key, ())]
                sender = (
                    self.keeper(sources[site % len(sources)], part) if sources else holders[part]
                )
                if self.of_rank[sender] != site:
                    routes[sender, self.keeper(site, part)].append(part)
        own, jobs = self.channel.rank, []
        for (sender, receiver), parts in routes.items():
            if own == sender:
                files = self._opened(key, parts, contents)
                jobs.append(partial(send_files, self.channel, receiver, files, self.throttle.limit))
            elif own == receiver:
                jobs.append(partial(self._receive, sender, key, parts, on_failure))
        return [in_background(partial(self.channel.run, job)) for job in jobs] if routes else None

    def _opened(
        self, key: Key, parts: list[int], contents: Mapping[int, bytes]
    ) -> Iterator[BinaryIO]:
        for part in parts:
            try:
                file: BinaryIO = self.folder.file(key, part).open("rb", buffering=0)
            except OSError:  # If it is not in memory either, the receiver reports it.
                file = io.BytesIO(contents.get(part, b""))
            with file:
                yield file

    def _receive(
        self, peer: int, key: Key, parts: list[int], on_failure: Callable[[CheckpointError], None]
    ) -> None:
        receiver = Receiver(self.channel, peer)
        for part in parts:
            chunks = receiver.next_file()
            try:
                self.folder.write_copy(key, part, chunks, self.writer)
            except CheckpointError as error:
                for _ in chunks:
                    continue
                on_failure(error)
        receiver.finish()
