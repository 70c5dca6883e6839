# SPDX-License-Identifier: Apache-2.0
"""scape.Checkpoints for Trainer, Accelerate and Lightning, which name their checkpoints.

A framework writes its usual files, for from_pretrained() and the like, but without the optimizer's
state. A resume reads none of them, since another site lacks them and a kill may have cut them
short. So scape's files also hold the weights, and each rank's version of the small ones.
"""

import shutil
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, NoReturn, TypeVar

import torch

from . import _core
from ._checkpoints.folder import CheckpointError, Folder
from ._checkpoints.recovery import Recovery, expect_none, gathered, together
from ._checkpoints.saved import SavedCheckpoint
from ._checkpoints.series import Layout as Layout
from ._checkpoints.series import Series
from ._checkpoints.sites import Sites
from ._checkpoints.state import State, parts_in
from ._comm.error_text import without_prefix
from ._comm.lifeline import PeerError
from ._comm.notices import announce
from ._comm.side_channel import AHEAD, SideChannel, in_background
from ._state.format import add_checksums, record_keys
from ._step.stop import STOPPED_STATUS
from .checkpoints import Checkpoints
from .optimizer import SparseOptimizer

T = TypeVar("T")

# The framework's file has this in place of an optimizer's state. Any other optimizer refuses it.
ELSEWHERE: dict[str, Any] = {"state": {0: {"scape_folder": True}}, "param_groups": []}
_FILES = "files"


def is_elsewhere(state: object) -> bool:
    return isinstance(state, dict) and "scape_folder" in state.get("state", {}).get(0, ())


def expect_state(state: object, folder: str) -> None:
    if is_elsewhere(state):
        raise ValueError(
            f"scape: the optimizer's state is in the folder {folder!r}, which this checkpoint "
            "lacks; copy that too, or save with consolidate_checkpoints=True"
        )


class Opened:
    """A checkpoint that the ranks have agreed on. The constructor is collective. A rank that has
    not saved it gets another rank's values.

    Attributes:
        name: the framework's name for it.
    """

    def __init__(self, recovery: Recovery, series: Series, rank: int, is_newest: bool) -> None:
        assert recovery.key is not None
        self.recovery, self.is_newest = recovery, is_newest
        self.name = series.name_of[recovery.key]
        self._path, header = series.path / self.name, recovery.header(rank)
        is_own = header is not None and rank in (recovery.present or [rank])
        recovery.fetch(header["files"] if header and is_own else range(recovery.key[3]))
        self._saved = recovery.opened()
        self._rank = rank if is_own else self._saved.ranks[rank % len(self._saved.ranks)]

    @property
    def has_optimizers(self) -> bool:
        return bool(self._saved.header(self._rank)["optimizers"])

    def value(self, entry: str) -> Any:
        """The tensors may be mapped from the files, and must not be changed."""
        return self._saved.mapped(self._rank, entry)

    def files(self) -> dict[str, bytes]:
        return {
            Path(name).name: data.numpy().tobytes() for name, data in self.value(_FILES).items()
        }

    @contextmanager
    def unpacked(self) -> Iterator[str]:
        """Yields a folder with this rank's files, and links to the others that its site has."""
        with tempfile.TemporaryDirectory(prefix="scape-") as folder:
            for name, data in (files := self.files()).items():
                Path(folder, name).write_bytes(data)
            for name in {*Folder(self._path).names()} - files.keys():
                Path(folder, name).symlink_to(self._path / name)
            yield folder


class FrameworkCheckpoints(Checkpoints):
    """Every rank makes each call, unless its description says otherwise."""

    _folder: Series

    def __init__(self) -> None:
        super().__init__("", {}, keep=1)
        self._folder, self._optimizers = Series(Layout(Path(), "")), dict[str, Any]()
        self._is_newest = False  # This says whether the run continues the newest checkpoint.

    def follow(self, optimizers: Iterable[SparseOptimizer]) -> None:
        """Not collective. Names the optimizers to save and load, before they step."""
        self._optimizers = {f"optimizer_{i}": each for i, each in enumerate(optimizers)}
        self._follow(self._optimizers)

    def trained(self, model: torch.nn.Module) -> dict[str, torch.Tensor]:
        """Not collective. Returns the weights of `model` that training changes."""
        state = State(self._optimizers)
        synced = {p.tensor for name in state.optimizers for p in state.trained(name)}
        return {
            n: p.detach() for n, p in model.named_parameters() if p.requires_grad or p in synced
        }

    @property
    def is_connected(self) -> bool:
        return self._courier is not None

    @property
    def sites(self) -> Sites:
        return self._connected().sites

    @property
    def _channel(self) -> SideChannel:
        return self.sites.channel

    def meet(self, layout: Layout, own: T) -> list[T]:
        """Turns to `layout` once the earlier saves are written, and returns all ranks' `own`.

        Raises:
            OSError: if a rank could not write a file of an earlier save.
        """
        layout = layout._replace(parent=Folder(layout.parent).path)
        if not self.is_connected:
            self._folder, self._last, self._may_spread = Series(layout), None, False
        courier = self._connected()
        courier.wait_for_writes()
        failures = [*self._failures]
        del self._failures[: len(failures)]
        every = self._channel.gather((layout != self._folder.layout, failures, own))
        moves, failed, values = zip(*every)
        for rank, texts in enumerate(failed):
            if texts:
                raise OSError(f"scape, rank {rank}: {'; '.join(texts)}")
        if any(moves):
            self.wait()
            courier.end_run()
            self._folder, self._run, self._last = Series(layout), None, None
            courier.sites = Sites(self._channel, self._folder, self._throttle)
            self._may_spread = self._is_newest = False
        return [*values]

    def wait_for_writes(self) -> None:
        """Returns once each site has its own ranks' files. Copies between sites may go on."""
        self.meet(self._folder.layout, None)

    def gather_ahead(self, own: T) -> Future[list[T]]:
        """Starts to gather plain data beside the training. Await each result before the next."""
        return in_background(partial(self._channel.gather, own, AHEAD))

    @contextmanager
    def saving(
        self, layout: Layout, name: str, waits: bool, refusal: str | None = None
    ) -> Iterator[None]:
        """In this block, the framework writes its files and write() is called. Nothing has changed
        if it raises on entry, as for a `refusal`, and a CheckpointError within it removes a new
        folder. If any rank `waits`, it ends with wait_for_writes()."""
        with self._on_all_ranks("a save"):
            member = Folder(layout.folder_of(name))
            outer = member.path.parent if layout.suffix.startswith("/") else member.path
            is_foreign = not {*member.records()} <= {*(self._run.records if self._run else ())}
            own = self._refusal() or refusal, is_foreign, outer.exists(), waits
            refusals, are_foreign, exist, wait = zip(*self.meet(layout, own))
            expect_none(refusals)
            if any(are_foreign):  # The files of a new run outrank those that another has left.
                self._run = None
            self._folder.begin(name)
            self._folder.add_records(self._run.records if self._run else self._folder.records())
            try:
                yield
            except CheckpointError:
                if not any(exist):
                    self._channel.gather(None)  # No rank writes there any more.
                    shutil.rmtree(outer, ignore_errors=True)
                    self._channel.gather(None)
                raise
            if any(wait):
                self.wait_for_writes()

    def _refusal(self) -> str | None:
        try:
            for optimizer in self._optimizers.values():
                optimizer._checkpointer.expect_saveable()
        except PeerError:
            raise
        except (RuntimeError, ValueError) as error:
            return without_prefix(error)
        return None

    def write(
        self, step: int, state: Mapping[str, Any], files: Mapping[str, bytes], whole: bool = True
    ) -> None:
        """Like save(), for `state`, this rank's `files` and, if `whole`, the optimizers."""
        data = {k: torch.frombuffer(bytearray(x), dtype=torch.uint8) for k, x in files.items()}
        self._given = {**state, **(self._optimizers if whole else {}), _FILES: data}
        self._may_begin, self._seen, self._back_to = True, None, None if self._is_newest else 0
        try:
            # A second save of one step would begin a new run, and add a record each time.
            self.save(max(step, self._last[0][1] + 1) if self._run and self._last else step)
        finally:
            self._given = self._optimizers

    def discard(self, names: Iterable[str]) -> None:
        """Not collective. Deletes checkpoints as soon as no restart can need them."""
        if self.sites.is_first:
            self._folder.discard(names)

    def remove(self, folder: Path) -> None:
        """Not collective. Deletes scape's folder of a checkpoint that is now whole without it."""
        if folder.exists():
            if self._courier is not None:
                self._courier.wait()
            shutil.rmtree(folder, ignore_errors=True)

    def open(self, names: Collection[str], or_newest: bool) -> Opened | None:
        """Call it after meet(). Finds the checkpoint that `names` has. If `or_newest`, and that is
        not one complete checkpoint, it finds the run's newest instead, or None."""
        courier, series = self._connected(), self._folder
        courier.end_run()
        self._run, sites, series.only, series.name_of = None, courier.sites, names, {}
        try:
            every = gathered(self._channel, lambda: (series.listing(), series.records()))
            listings, records = zip(*every)
            self._add_relatives({*chain(*records)})
            is_complete = len(names) == 1 and _core.checkpoints_to_try(sites.merged(listings), [])
            if is_newest := or_newest and not is_complete:
                series.only = None
            places = gathered(
                self._channel, lambda: {k: series.name_of[k] for k in series.listing()}
            )
            series.name_of = {**dict(chain(*(each.items() for each in places))), **series.name_of}
            recovery = Recovery(sites, None)
        finally:
            series.only = None
        if recovery.key is not None:
            series.members |= {series.name_of[recovery.key]}
            return Opened(recovery, series, self._channel.rank, is_newest)
        if not or_newest:
            raise CheckpointError(f"scape: {series.layout.folder_of(min(names))} has no checkpoint")
        return None

    def _add_relatives(self, records: set[str]) -> None:
        """Adds the checkpoint files that share a run with these `records` to the members."""
        series, suffix = self._folder, self._folder.layout.suffix
        if not suffix.startswith("/"):
            names = (name.removesuffix(suffix) for name in series.names() if name.endswith(suffix))
            series.members |= {n for n in names if records & {*series.member(n).records()}}

    def restore(self, opened: Opened, state: Mapping[str, Any]) -> None:
        """Loads `state` and the optimizers."""
        self._given = {**state, **self._optimizers}
        try:
            self._resume(opened.recovery, None)
        finally:
            self._given = self._optimizers
        self._is_newest = opened.is_newest

    def whole_optimizers(self, folder: Path) -> list[dict[str, Any]] | None:
        """Not collective. Returns the consolidated states, if `folder` has all of their files."""
        member = Folder(folder)
        if (key := max(listing := member.listing(), default=None)) and len(listing[key]) == key[3]:
            saved = SavedCheckpoint(partial(member.read, key), None)
            states = {entry: saved.mapped(0, entry) for entry in saved.header(0)["optimizers"]}
            for entry, state in states.items():
                parts_in(state).update(saved.optimizer_parts(saved.ranks, entry))
                add_checksums(parts_in(state), record_keys(parts_in(state)))
            return [states[entry] for entry in self._optimizers if entry in states]
        return None

    def together(self, work: Callable[[], T]) -> T:
        """Runs `work` on each rank. If it fails on one, all raise CheckpointError."""
        return together(self._channel, work)

    def finish(self) -> None:
        """Waits until all sites have the last checkpoint."""
        if self.is_connected:
            self.wait_for_writes()
            self.wait()

    def exit(self, place: object, kind: type[SystemExit] = SystemExit) -> NoReturn:
        """Ends the process for a SIGTERM, after a save to `place`."""
        self.finish()
        if not self.is_connected or self._channel.rank == 0:
            announce(f"a rank has had a SIGTERM, so the job stops; {place} is saved")
        raise kind(STOPPED_STATUS)
