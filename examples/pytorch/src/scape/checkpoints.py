# SPDX-License-Identifier: Apache-2.0
"""Checkpoints, which saves and resumes a training run with or without a common disk."""

from __future__ import annotations

import atexit
import operator
import os
import secrets
import sys
import time
import weakref
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from . import _core
from ._checkpoints import migrations
from ._checkpoints.courier import Courier, Run
from ._checkpoints.folder import FIRST_SAVE, CheckpointError, Folder, Key, Listing, is_complete
from ._checkpoints.recovery import Recovery, expect_none, set_aside, together
from ._checkpoints.saved import SavedCheckpoint
from ._checkpoints.sites import Sites
from ._checkpoints.snapshot import Sizes, Snapshot, nonfinite_in, shared_files
from ._checkpoints.state import State
from ._checkpoints.throttle import Throttle
from ._comm.error_text import without_prefix
from ._comm.lifeline import PeerError, link_of
from ._comm.notices import announce
from ._comm.side_channel import SideChannel
from ._frameworks import deliver_after_load
from ._watch.audit import listed
from .optimizer import SparseOptimizer

_MOST_STEPS = 10**18 - 1
_couriers: weakref.WeakSet[Courier] = weakref.WeakSet()
os.register_at_fork(after_in_child=_couriers.clear)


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


class _Intent(NamedTuple):
    """What a rank tells the others at the start of a save.

    Attributes:
        refusal: why its state must not be saved, if so.
        failures: the files of earlier saves that it could not write.
        parent: the checkpoint that its present state continues, if any.
        has_loaded: whether it has called load() or saved before.
        listing, history: those of its Folder.
        sizes, weights: those of its Snapshot.
    """

    step: int
    refusal: str | None
    failures: list[str]
    parent: Key | None
    has_loaded: bool
    listing: Listing
    history: list[Key]
    sizes: Sizes
    weights: Mapping[str, tuple[tuple[int, ...], bytes]]
    nonce: int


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
        checkpoints.wait()

    Args:
        folder: a path on this rank's machine, which only this training uses.
        state: objects by name, among them scape's optimizers and the model. Each has `state_dict`
            and `load_state_dict`, or is a dict, a tensor or a torch.Generator, and is restored in
            place. Values may be containers, numbers, strings, arrays and tensors, also DTensors.
            They may differ between ranks.
        keep: how many complete checkpoints a site keeps.
        process_group: all ranks of the job. By default it is the default group, and after a
            regroup the optimizer's ranks.

    Raises:
        TypeError: if `state` has none of scape's optimizers, or an object of another kind.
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
        self._folder, self._state = Folder(folder), State(state)
        self._keep, self._given_group = min(_count("keep", keep, 1), 1 << 30), process_group
        self._failures: list[str] = []
        self._throttle = Throttle()
        hook = self._state.leader.register_step_post_hook(partial(_note_step, self._throttle))
        weakref.finalize(self, hook.remove)
        self._courier: Courier | None = None
        self._group: weakref.ref[dist.ProcessGroup] | None = None
        self._run: Run | None = None
        # This is the checkpoint that was last saved or loaded, with the id of its training.
        self._last: tuple[Key, int] | None = None
        self._has_loaded = self._is_tidy = False
        # A model may begin with infinite weights, such as masking scores.
        _, self._infinities = nonfinite_in(self._state)

    def load(self, step: int | None = None) -> int:
        """Restores the newest complete checkpoint, and returns its step, or 0 if there is none.

        A rank fetches the files that its site lacks or that are corrupt there. If it passes over
        newer files, it logs why. Newer and diverged checkpoints move to the subfolder "superseded".
        The job may have another number of replicas than the one that saved.

        Args:
            step: goes back to the newest checkpoint of this step or an earlier one.

        Raises:
            CheckpointError: on all ranks, if the folders have checkpoints but none can be read, or
                it is of another model. No file has then been moved.
            ValueError: if the optimizer cannot load its state. The model has the saved weights.
            PeerError: if a rank is lost.
        """
        last = None if step is None else _count("step", step, 0)
        courier = self._connected()
        courier.wait()
        sites, reached = courier.sites, 0
        recovery = Recovery(sites, last)
        if (key := recovery.key) is None:
            reached = self._load_of_guide(sites.channel, last)
        else:
            self._restore(sites.channel, self._read(recovery, sites.channel))
            recovery.finish()
            courier.spread()
            reached = key[1]
        self._last = key and (key, self._training_id)
        self._run, self._has_loaded, self._is_tidy = None, True, True
        return reached

    def save(self, step: int) -> None:
        """Saves the state as that of `step`, which load() will return.

        The call waits for a delayed step, for the previous save's writes, and for a copy of the
        state in host memory. Writing it, copying it to other sites and deleting old checkpoints go
        on beside the training, and do not change its results.

        Raises:
            CheckpointError: on all ranks. If weights are NaN, newly infinite or differ between the
                replicas, a value cannot be stored, or the folder has checkpoints and load() was
                not called, nothing is saved. If a rank could not write a file of an earlier save,
                this save still goes on.
            PeerError: if a rank is lost.
        """
        step, courier = _count("step", step, 0), self._connected()
        courier.wait_for_writes()
        sites, channel = courier.sites, courier.sites.channel
        snapshot, own, error = self._intent(step)
        every = channel.gather(own)
        expect_none((each.refusal for each in every), error)
        expect_none(_difference(each, every) for each in every)
        if self._run is None or (self._last is not None and step <= self._last[0][1]):
            self._run = self._begin_run(sites, every)
        assert snapshot is not None
        shared = shared_files([each.sizes for each in every], sites.of_rank)
        key = self._run.number, step, self._run.id, channel.size + len(shared)
        courier.save(self._run, key, snapshot.parts(shared, sites.of_rank, channel.rank))
        self._last, self._has_loaded, self._is_tidy = (key, self._training_id), True, False
        del self._failures[: len(own.failures)]
        expect_none("; ".join(each.failures) for each in every)

    def wait(self) -> None:
        """Returns once the last checkpoint is on the disks of all sites. A process that exits
        normally waits for that too, but only logs a failure.

        Raises:
            CheckpointError: on all ranks, if one could not write a file.
            PeerError: if a rank is lost.
        """
        courier = self._connected()
        courier.spread()  # A change of ranks may have cut the copies short.
        courier.wait()
        failures, self._failures[:] = "; ".join(self._failures), []
        expect_none(courier.sites.channel.gather(failures))

    @property
    def _training_id(self) -> int:
        return self._state.leader._training.lineage.training

    def _connected(self) -> Courier:
        """Collective after a change of ranks. Returns the courier of the present ones."""
        replica, group = self._state.leader._replica, self._given_group
        is_standalone = link_of(replica.replicas.group) is not None
        if is_standalone or (replica.regrouped and not replica.parts.groups):
            group = replica.replicas.group
        group = group or dist.group.WORLD
        if self._courier is None or self._group is None or self._group() is not group:
            if self._courier is not None:
                self._courier.close("the ranks have changed")
            self._courier, self._run, self._is_tidy = None, None, False
            channel = SideChannel(group, self._state.device)
            self._courier = Courier(
                Sites(channel, self._folder, self._throttle), self._keep, self._failures
            )
            self._group = weakref.ref(group)
            _couriers.add(self._courier)
        return self._courier

    def _intent(self, step: int) -> tuple[Snapshot | None, _Intent, Exception | None]:
        state, last = self._state, self._last
        parent = last[0] if last and last[1] == self._training_id else None
        nonce = secrets.randbits(32)
        own = _Intent(
            step, None, [*self._failures], parent, self._has_loaded, {}, [], {}, {}, nonce
        )
        try:
            # The optimizers come first, since they may communicate.
            values = {name: state.value_of(name) for name in {**state.optimizers, **state.entries}}
            with_nans, infinities = nonfinite_in(state)
            if with_nans:
                raise CheckpointError(f"the weights of {listed(with_nans)} have NaNs")
            if infinities > self._infinities:
                raise CheckpointError("weights have become infinite")
            snapshot = Snapshot(state, values)
            own = own._replace(listing=self._folder.listing(), history=self._folder.history())
        except PeerError:
            raise
        except Exception as error:  # The other ranks must learn of every error.
            refusal = f"step {step} is not saved, because {without_prefix(error) or repr(error)}"
            return None, own._replace(refusal=refusal), error
        return snapshot, own._replace(sizes=snapshot.sizes, weights=snapshot.weights), None

    def _begin_run(self, sites: Sites, every: list[_Intent]) -> Run:
        held, folder = sites.merged([each.listing for each in every]), self._folder
        number = 1 + max((key[0] for listing in held.values() for key in listing), default=0)
        parents = [each.parent for each in every if each.parent]
        parent = max(parents, key=lambda key: (key[1], key), default=None)
        complete = _core.checkpoints_to_try(held)
        if complete and not any(each.has_loaded for each in every):
            raise CheckpointError(
                f"scape: {folder.path} has a checkpoint of step {complete[0][1]}, which this run "
                "does not continue; call load() first, or save to another folder"
            )
        if complete and not self._is_tidy:
            histories = [each.history for each in every]
            set_aside(sites, held, histories, parent or (number, 0, every[0].nonce, 1))
        here = held[sites.own]
        if sites.is_first:
            folder.remove_drafts(but_of=sites.channel.name)
            if parent is not None:
                folder.note_resumed(parent)
        left = folder.listing()
        if not any(is_complete(left, key) for key in left):
            folder.touch(folder.path / FIRST_SAVE)
        return Run(number, every[0].nonce, here, parent)

    def _read(self, recovery: Recovery, channel: SideChannel) -> dict[str, Any]:
        """Collective. Fetches the files that this rank needs, and returns its entries' values."""
        assert recovery.key is not None
        state, parts = self._state, recovery.key[3]
        saved, first = SavedCheckpoint(self._folder, recovery.key), min(channel.rank, parts - 1)
        recovery.fetch([first])
        header = together(channel, lambda: saved.header(first))
        is_same = header["ranks"] == channel.size and tuple(header["place"]) == state.place()
        if not (is_same := all(channel.gather(is_same))) and channel.rank == 0:
            announce(f"resharding the checkpoint of {header['ranks']} ranks for {channel.size}")
        recovery.fetch(saved.parts_of(first) if is_same else range(parts))

        def values() -> dict[str, Any]:
            if is_same:
                return saved.values(state, [first])
            own = saved.counterpart(state, channel.rank)
            return saved.values(state, [*dict.fromkeys([own, *range(header["ranks"])])])

        return together(channel, values)

    def _load_of_guide(self, channel: SideChannel, last: int | None) -> int:
        found = together(channel, lambda: migrations.newest_of_guide(self._folder, last))
        every = channel.gather(found)
        newest = max(filter(None, every), default=None)
        if newest is None:
            return 0
        lacking = f"its folder lacks '{newest[1]}' of step {newest[0]}; copy it from another site"
        expect_none(lacking if each != newest else None for each in every)
        how = self._folder, newest[1], self._state
        self._restore(channel, together(channel, lambda: migrations.values_of_guide(*how)))
        return newest[0]

    def _restore(self, channel: SideChannel, values: Mapping[str, Any]) -> None:
        """Collective. The optimizers follow the model, whose rank-local tensors they hold, and
        precede the schedulers."""
        state = self._state

        def restore(names: list[str]) -> None:
            for name in names:
                state.restore(name, values[name])

        together(channel, lambda: state.expect_fit(values))
        together(channel, lambda: restore([*state.modules]))
        restore([*state.optimizers])
        others = [n for n in state.entries if n not in state.modules and n not in state.optimizers]
        together(channel, lambda: restore(others))
        _, self._infinities = nonfinite_in(state)
        for optimizer in state.optimizers.values():
            if optimizer._training.leader is None:
                deliver_after_load(optimizer)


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
