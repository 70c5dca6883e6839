# SPDX-License-Identifier: Apache-2.0
"""Checkpoints, which saves and resumes a training run with or without a common disk."""

import atexit
import logging
import operator
import os
import secrets
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from . import _core
from ._checkpoints.courier import Courier, Run
from ._checkpoints.final_weights import TIMEOUT
from ._checkpoints.folder import (
    FIRST_SAVE,
    SUPERSEDED,
    CheckpointError,
    Folder,
    Key,
    Listing,
    is_complete,
)
from ._checkpoints.loading import load_checkpoint, load_of_guide
from ._checkpoints.recovery import Recovery, expect_none, gathered, together, warn
from ._checkpoints.sites import Sites
from ._checkpoints.snapshot import Sizes, Snapshot, shared_files
from ._checkpoints.state import State
from ._checkpoints.throttle import Throttle
from ._comm import standalone
from ._comm.error_text import without_prefix
from ._comm.handlers import handler
from ._comm.lifeline import PeerError, link_of
from ._comm.notices import announce, log
from ._comm.side_channel import SideChannel
from ._comm.transport import HOST
from ._frameworks import stop_requested
from ._step.pauses import saving
from ._step.stop import STOPPED_STATUS
from ._torch import c10d
from ._watch.audit import listed
from ._watch.call_order import orders_among
from .optimizer import SparseOptimizer

_MOST_STEPS = 10**18 - 1
_couriers: weakref.WeakSet[Courier] = weakref.WeakSet()
# For each folder, this has the last save whose outcome the script has not waited for.
_unconfirmed: dict[Path, tuple[Key, list[str], bool]] = {}
# These parts of a State.memory() have been given to load(), perhaps that of another folder.
_loaded: weakref.WeakSet[Any] = weakref.WeakSet()
os.register_at_fork(after_in_child=_couriers.clear)
os.register_at_fork(after_in_child=_unconfirmed.clear)


@atexit.register
def _finish_saves() -> None:
    """A script that has crashed waits for its own files only, so that it restarts soon. After a
    CheckpointError, all ranks are alive, and the copies may be all that is saved."""
    crash = getattr(sys, "last_value", None)
    for courier in [*_couriers]:
        with suppress(PeerError, CheckpointError):
            courier.wait_for_writes()
            if crash is None or isinstance(crash, CheckpointError):
                courier.wait()
        courier.close("this process is exiting")
        courier.sites.channel.let_threads_end()
    lost = [
        f"{path} does not hold step {key[1]} whole"
        for path, (key, failures, needs_peers) in _unconfirmed.items()
        if failures
        or (needs_peers and key in (held := Folder(path).listing()) and not is_complete(held, key))
    ]
    if lost and crash is None:
        log.error("scape: the last save has failed: %s", "; ".join(lost))
        logging.shutdown()
        for stream in filter(None, (sys.stdout, sys.stderr)):
            with suppress(OSError, ValueError):
                stream.flush()
        os._exit(1)  # An exit handler has no other way to change the status.


class _Intent(NamedTuple):
    """What a rank tells the others at the start of a save.

    Attributes:
        refusal: why its state must not be saved, if so.
        failures: the files of earlier saves that it could not write.
        parent: the checkpoint that its present state continues, if any.
        may_begin: whether load() was called for its model, or it has saved before.
        sizes, weights: those of its Snapshot.
    """

    step: int
    refusal: str | None
    failures: list[str]
    parent: Key | None
    may_begin: bool
    place: list[Any]
    sizes: Sizes
    weights: Mapping[str, tuple[tuple[int, ...], bytes]]


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _note_step(throttle: Throttle, optimizer: SparseOptimizer, *_: object) -> None:
    throttle.note_step(optimizer._replica.calls, time.monotonic())


def _count(name: str, value: int, least: int) -> int:
    if not least <= operator.index(value) <= _MOST_STEPS:
        raise ValueError(f"scape: {name} is {value}, expected {least} or more")
    return operator.index(value)


class Checkpoints:
    """Saves and resumes a model, its optimizer and any other state. The ranks that see the same
    folder form a site. Each site comes to hold whole checkpoints, and can restart alone.

    Every rank makes one with the same names in `state`, and makes each call, between two steps.

        checkpoints = scape.Checkpoints("checkpoints", {"model": model, "optimizer": opt})
        for step in range(checkpoints.load(), steps):
            ...
            checkpoints.save(step + 1)  # now and then
            checkpoints.exit_if_stopped(step + 1)  # after a SIGTERM to any rank
        checkpoints.wait()

    Args:
        folder: a path on this rank's machine, which only this training uses.
        state: objects by name, such as the model and scape's optimizers. Each call reads it anew.
            It may hold objects with `state_dict` and `load_state_dict`, random generators, NumPy's
            arrays, and whatever torch.load accepts with `weights_only`. Values may differ between
            ranks. A load restores them in place, and replaces numbers and such in their container.
        keep: how many complete checkpoints a site keeps.
        process_group: all ranks of the job. By default it is the default group, and after a
            regroup the optimizer's ranks.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        state: Mapping[str, Any],
        *,
        keep: int = 2,
        process_group: dist.ProcessGroup | None = None,
    ) -> None:
        if "://" in str(folder):
            raise ValueError(f"scape: folder is {folder!r}, expected a path and not a URL")
        if not torch.serialization.get_crc32_options():
            raise RuntimeError(
                "scape: checkpoints need torch.serialization.set_crc32_options(True)"
            )
        self._folder, self._throttle = Folder(folder), Throttle()
        self._keep, self._given_group = min(_count("keep", keep, 1), 1 << 30), process_group
        self._failures: list[str] = []
        self._courier: Courier | None = None
        self._group: weakref.ref[dist.ProcessGroup] | None = None
        self._run: Run | None = None
        # This is the checkpoint that was last saved or loaded, with the id of its training.
        self._last: tuple[Key, int] | None = None
        # From a load to the next save, these are its argument and the files that it has found.
        self._back_to: int | None = None
        self._seen: Listing | None = None
        self._may_begin = self._may_spread = False
        self._unhook: Callable[[], object] = lambda: None
        self._follow(state)

    def _follow(self, state: Mapping[str, Any]) -> None:
        self._given, first = state, State(state)
        self._unhook()
        if first.leader is not None:
            hook = first.leader.register_step_post_hook(partial(_note_step, self._throttle))
            self._unhook = weakref.finalize(self, hook.remove)
        self._leader = first.leader
        # A model may begin with infinite weights, such as masking scores.
        self._nonfinite = first.nonfinite()

    def load(self, step: int | None = None) -> int:
        """Restores the newest checkpoint, and returns its step, or 0 if there is none.

        It moves and deletes no file. A rank fetches the files that its site lacks or that are
        corrupt there. If it passes over newer files, or goes on without a lost site's, it logs why.
        The job may have another number of replicas than the one that saved. Without the optimizer
        in `state`, the model gets the weights that deliver() would have left.

        Args:
            step: goes back to the newest checkpoint of this step or an earlier one. The next save
                makes that a rollback, and moves newer checkpoints to the subfolder "superseded".

        Raises:
            CheckpointError: on all ranks, if the folders have checkpoints but none can be read, or
                it is of another model, or the weights alone of `step` are asked of an empty folder.
                The state is then unchanged.
            ValueError: if the optimizer cannot load its state. The state is then unchanged.
            PeerError: if a rank is lost.
        """
        last = None if step is None else _count("step", step, 0)
        courier = self._connected()
        courier.end_run()
        self._run = None
        return self._resume(Recovery(courier.sites, last), last)

    def _resume(self, recovery: Recovery, last: int | None) -> int:
        courier, state = self._connected(), State(self._given)
        if (key := recovery.key) is None:
            reached = load_of_guide(courier.sites, state, last)
            if last and not reached and state.leader is None:
                raise CheckpointError(f"scape: {self._folder.path} has no weights of step {last}")
        else:
            reached = load_checkpoint(courier.sites, state, recovery)
        self._last, self._back_to = key and (key, self._training_id), last
        self._seen = {seen: set() for listing in recovery.found.values() for seen in listing}
        self._may_begin, self._may_spread = True, bool(key) and not recovery.present
        _loaded.update(state.memory())
        for kind, count in state.nonfinite().items():
            self._nonfinite[kind] = max(count, self._nonfinite.get(kind, 0))
        if key and self._may_spread and last is None:
            courier.spread(key)
        return reached

    def save(self, step: int) -> None:
        """Saves the state as that of `step`, which load() will return.

        The call waits for a delayed step, for the previous save's writes, and for a copy of the
        state in host memory. Writing it, copying it to other sites and deleting old checkpoints go
        on beside the training, and do not change its results.

        Raises:
            CheckpointError: on all ranks. Nothing is saved if weights or buffers have become NaN
                or infinite, weights differ between the replicas, a value cannot be stored, another
                job saves to the folder, or it has checkpoints and load() was not called. If a rank
                could not write a file of an earlier save, this save still goes on.
            RuntimeError: within seconds, if other ranks go on stepping. The job cannot continue.
            PeerError: if a rank is lost.
        """
        step = _count("step", step, 0)
        with self._on_all_ranks("Checkpoints.save()"):
            self._save(step)

    def _save(self, step: int) -> None:
        try:
            courier = self._connected()
            courier.wait_for_writes()
            sites, channel = courier.sites, courier.sites.channel
            snapshot, own, error = self._intent(step, channel)
            every = channel.gather(own)
        except PeerError:  # A script that catches it knows of the loss, and chooses its own status.
            _unconfirmed.pop(self._folder.path, None)
            raise
        expect_none((each.refusal for each in every), error)
        expect_none(_difference(each, every) for each in every)
        if self._run is None or (self._last is not None and step <= self._last[0][1]):
            self._run = self._begin_run(sites, every)
        assert snapshot is not None
        shared = shared_files([each.sizes for each in every], sites.of_rank)
        key = self._run.number, step, self._run.id, channel.size + len(shared)
        places = [each.place for each in every]
        courier.save(self._run, key, snapshot.parts(shared, sites.of_rank, places, channel.rank))
        self._last, self._back_to, self._seen = (key, self._training_id), None, None
        self._may_begin = self._may_spread = True
        del self._failures[: len(own.failures)]
        _unconfirmed[self._folder.path] = key, self._failures, not self._is_elastic
        expect_none("; ".join(each.failures) for each in every)

    def wait(self) -> None:
        """Returns once the last checkpoint is on the disks of all sites. A process that exits
        normally waits for that too, and ends with status 1 if the save is lost.

        Raises:
            CheckpointError: on all ranks, if one could not write a file.
            PeerError: if a rank is lost.
        """
        _unconfirmed.pop(self._folder.path, None)
        with self._on_all_ranks("Checkpoints.wait()"):
            courier = self._connected()
            # A change of ranks may have cut the copies short.
            lasts = courier.sites.channel.gather(self._parent if self._may_spread else None)
            if key := _latest(lasts):
                courier.spread(key)
            courier.wait()
            failures, self._failures[:] = "; ".join(self._failures), []
            expect_none(courier.sites.channel.gather(failures))

    @property
    def stop_requested(self) -> bool:
        """Whether any rank has had a SIGTERM. It turns true on all ranks after the same step of the
        optimizer, at most three steps after the signal, and sends nothing.

        From the first read on, SIGTERM no longer ends this process. A handler that the script has
        installed is still called.

        Raises:
            ValueError: if `state` has no optimizer of scape's whose step spans all ranks.
        """
        if self._leader is None:
            raise ValueError("scape: the ranks agree on a stop in the steps; add the optimizer")
        parts = self._leader._replica.parts
        if self._given_group is None and parts.stage is None and parts.has_other_stages():
            raise ValueError(
                "scape: the ranks agree on a stop in the steps, which do not span all ranks of the "
                "job; pass pipeline_group to the optimizer, or process_group to Checkpoints"
            )
        return stop_requested(self._leader)

    def exit_if_stopped(self, step: int) -> None:
        """Call it after every step. If `stop_requested`, it saves the state as that of `step`,
        unless save() has just done so, and waits until all sites have the checkpoint.

        Raises:
            SystemExit: then, with status 143. Other errors are those of save() and wait().
        """
        if not self.stop_requested:
            return
        channel = self._connected().sites.channel  # A change of ranks ends the run.
        if self._run is None or self._last is None or self._last[0][1] != step:
            self.save(step)
        self.wait()
        if channel.rank == 0:
            announce(f"a rank has had a SIGTERM, so the job stops; step {step} is saved")
        raise SystemExit(STOPPED_STATUS)

    def whole_steps(self) -> dict[int, int | None]:
        """Returns the newest step that each site holds whole, or None, by the site's first rank.
        Every rank calls it. It does not wait for the copies, and reads only the files' names."""
        sites, folder = self._connected().sites, self._folder
        every = gathered(sites.channel, lambda: (folder.listing(), folder.records()))
        listings, records = zip(*every)
        return sites.whole_steps(sites.merged(listings), [*chain(*records)])

    @property
    def _training_id(self) -> int:
        return 0 if self._leader is None else self._leader._training.lineage.training

    @property
    def _parent(self) -> Key | None:
        return self._last[0] if self._last and self._last[1] == self._training_id else None

    @property
    def _is_elastic(self) -> bool:
        return self._leader is not None and self._leader._replica.regrouped

    @handler
    def _on_all_ranks(self, name: str) -> Iterator[None]:
        """Counts the block as a wait, and ends it if other ranks train on. Those may be stepping an
        optimizer that is not in the state."""

        def interrupt() -> None:
            if self._courier is None:
                standalone.close(self._given_group)
            else:
                self._courier.sites.channel.close("the ranks make different calls")

        with saving(), ExitStack() as calls:
            for order in orders_among(self._given_group):
                calls.enter_context(order.call(name, interrupt))
            yield

    def _connected(self) -> Courier:
        """Collective after a change of ranks. Returns the courier of the present ones."""
        group, limit = self._given_group, None
        if self._leader is None:
            standalone.ensure_default_group(HOST, TIMEOUT)
        else:
            replica = self._leader._replica
            limit = c10d.group_timeout(replica.replicas.group, replica.replicas.carrier)
            is_standalone = link_of(replica.replicas.group) is not None
            if is_standalone or (replica.regrouped and not replica.parts.groups):
                group = replica.replicas.group
        group = group or dist.group.WORLD
        if self._courier is None or self._group is None or self._group() is not group:
            if self._courier is not None:
                self._courier.close("the ranks have changed")
            self._courier = self._run = None
            channel = SideChannel(group, State(self._given).device, limit)
            self._courier = Courier(
                Sites(channel, self._folder, self._throttle), self._keep, self._failures
            )
            self._group = weakref.ref(group)
            _couriers.add(self._courier)
        return self._courier

    def _intent(
        self, step: int, channel: SideChannel
    ) -> tuple[Snapshot | None, _Intent, Exception | None]:
        own = _Intent(step, None, [*self._failures], self._parent, False, [], {}, {})
        try:
            state = State(self._given)
            # The optimizers come first, since they may communicate.
            values = {name: state.value_of(name) for name in {**state.optimizers, **state.entries}}
            for optimizer in state.optimizers.values():
                optimizer._replica.expect_sound()
            counts = state.nonfinite()
            if new := [each for each, n in counts.items() if n > self._nonfinite.get(each, 0)]:
                what = new[0][1]
                raise CheckpointError(
                    f"{listed([n for n, kind in new if kind == what])} got {what}"
                )
            if self._run is not None:
                self._expect_no_rival(self._run.record)
            snapshot, place = Snapshot(state, values), state.place(channel.rank, channel.size)
        except PeerError:
            raise
        except Exception as error:  # The other ranks must learn of every error.
            refusal = f"step {step} is not saved, because {without_prefix(error) or repr(error)}"
            return None, own._replace(refusal=refusal), error
        may_begin = self._may_begin or any(each in _loaded for each in state.memory())
        own = own._replace(may_begin=may_begin, place=place)
        return snapshot, own._replace(sizes=snapshot.sizes, weights=snapshot.weights), None

    def _expect_no_rival(self, record: str, seen: Listing | None = None) -> None:
        folder = self._folder
        if rival := _core.rival_run(folder.listing(), folder.records(), record, seen):
            run = "run-{}-{}".format(*rival)
            raise CheckpointError(f"another job ({run}) saves to {folder.path}; give each its own")

    def _begin_run(self, sites: Sites, every: list[_Intent]) -> Run:
        """Collective. Records the run in all folders, which bars every earlier job from them."""
        folder, channel, step = self._folder, sites.channel, every[0].step
        own = self._back_to, secrets.randbits(32)
        reports = gathered(channel, lambda: (folder.listing(), folder.records(), *own))
        listings, names, backs, (nonce, *_) = zip(*reports)
        held, records = sites.merged(listings), [*{*chain(*names)}]
        parent = _latest(each.parent for each in every)
        back_to = next((b for b, each in zip(backs, every) if each.parent == parent), None)
        if parent is not None and step < parent[1]:
            parent, back_to = (parent[0], step, *parent[2:]), step
        complete = _core.checkpoints_to_try(held, records)
        if complete and not any(each.may_begin for each in every):
            raise CheckpointError(
                f"scape: {folder.path} has a checkpoint of step {complete[0][1]}, which this run "
                "does not continue; call load() first, or save to another folder"
            )
        number, record = _core.next_run(held, records, nonce, parent, back_to)
        # Ranks that have joined a running job have loaded long before, while that job saved.
        together(
            channel, lambda: self._expect_no_rival(record, None if self._is_elastic else self._seen)
        )

        def claim() -> None:
            folder.add_records([*records, record])
            self._expect_no_rival(record)
            folder.remove_drafts(but_of=channel.name)
            if parent is None and not complete:
                folder.touch(folder.path / FIRST_SAVE)
            else:
                folder.remove([folder.path / FIRST_SAVE])

        together(channel, lambda: claim() if sites.is_first else None)
        foreign = _core.foreign_checkpoints(held, sites.own, records, record)
        if foreign and folder.sets_aside:
            steps, place = ", ".join(str(key[1]) for key in foreign), folder.path / SUPERSEDED
            warn(sites, f"this run does not continue steps {steps}, which will move to {place}")
        return Run(number, nonce, record, [*records, record])


def _latest(keys: Iterable[Key | None]) -> Key | None:
    return max(filter(None, keys), key=lambda key: (key[1], key), default=None)


def _difference(own: _Intent, every: list[_Intent]) -> str | None:
    if own.step != every[0].step:
        return f"it saves step {own.step}, and rank 0 step {every[0].step}"
    for name, (replicas, weights) in own.weights.items():
        for rank, other in enumerate(every):
            if other.weights.get(name, ((),))[0] == replicas:
                if other.weights[name][1] != weights:
                    return (
                        f"step {own.step} is not saved, because its weights are not rank {rank}'s"
                    )
                break
    return None
