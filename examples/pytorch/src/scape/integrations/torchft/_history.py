# SPDX-License-Identifier: Apache-2.0
"""Keeps the objects in a Membership's `state` consistent with the optimizer's step.

Each step begins with a snapshot of the objects. After a regroup, all replicas load the leader's
latest snapshot that is not ahead of the optimizer. If that snapshot is behind the optimizer, the
failure came between the weight update and the end of the training loop's body. The body then runs
again, and the optimizer skips the update that it has already applied.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import zip_longest
from typing import NamedTuple

import torch.distributed as dist

from ... import _frameworks
from ..._frameworks import log, repeat, training_of
from ...optimizer import SparseOptimizer
from ._copies import Copy
from ._objects import Stateful, StateObjects
from .replica import of_all_ranks

# How often a loop body is repeated if it keeps failing after its weight update, for example because
# an evaluation exceeds the timeout.
_MOST_REPEATS = 2


class _Snapshot(NamedTuple):
    step: int
    copies: list[Copy]


class _Label(NamedTuple):
    """The description of a snapshot that a rank sends to the others during a regroup.

    Attributes:
        job: None for a snapshot that this rank took. For one that it received in a regroup that
            then failed, the id of the optimizer state which that regroup created.
        is_running: whether the snapshot comes from a replica that had already joined the run.
    """

    step: int
    digests: list[bytes]
    job: int | None
    overflows: repeat.Overflows
    is_running: bool


def _choose(labels: Sequence[_Label], job: int | None, step: int) -> _Label:
    arrived = [label for label in labels if label.job == job]
    fitting = arrived or [label for label in labels if label.job is None]
    return min(fitting, key=lambda label: (label.step > step, abs(step - label.step)))


class History:
    def __init__(
        self, optimizer: SparseOptimizer, objects: Iterable[Stateful], allow_pickle: bool = False
    ) -> None:
        self._optimizer, self._objects = optimizer, StateObjects(optimizer, objects, allow_pickle)
        self.classes = self._objects.classes
        self._snapshots: list[_Snapshot] = []
        self._arrived: list[tuple[_Label, _Snapshot]] = []
        self._training = training_of(optimizer)
        self._run = self._training.lineage.run  # It changes when the optimizer loads a state.
        self._is_in_loop = self._has_attempted = self._has_joined = False
        self._is_from_run = self._is_held = self._is_cut_short = False
        self._began_at: int | None = None
        # Counts the failures that came after a weight update, since the last snapshot.
        self._failures = 0

    # Tracking the progress of the training loop

    def note_attempt(self) -> None:
        self._has_attempted = True

    def note_failure(self) -> None:
        self._is_cut_short = True
        self._objects.allow_updates()

    def has_stepped(self) -> bool:
        """Returns whether the optimizer has stepped since the script's last sync()."""
        return self._began_at is not None and self._next_step() > self._began_at

    def note_loop_ended(self) -> None:
        """Records that a steps() loop has ended. The code between two loops cannot be repeated, so
        its changes to the objects are never rolled back."""
        self._is_in_loop = False

    def note_loop_skipped(self) -> None:
        """Records that a newcomer skips a steps() loop that the others have already finished.

        The state that it received includes the effects of the code after that loop. The next
        snapshot therefore reloads that state first, so that these effects do not apply twice.
        """
        self._is_held = self._is_from_run
        self._is_in_loop = False

    def before_step(self, group: dist.ProcessGroup | None) -> None:
        self._began_at = self._next_step()
        if self._objects.follows_step:
            return
        if self._can_repeat():
            accumulates = self._has_attempted and self._snapshots[-1].step == self._next_step()
            if accumulates or self._may_be_inconsistent(group):
                return
        self._take_snapshot()

    def before_change(self, group: dist.ProcessGroup | None, failed: bool) -> None:
        self._began_at = None
        if self._can_repeat() and (failed or self._may_be_inconsistent(group)):
            step = self._snapshots[-1].step
            self._failures += self._next_step() > step
            if self._failures <= _MOST_REPEATS:
                return
            log.warning(
                "scape: step %d has failed %d times after its update, so the rest of it is left "
                "out, with any change to the objects in state",
                *(step, self._failures),
            )
        self._take_snapshot()

    def _next_step(self) -> int:
        return _frameworks.calls(self._optimizer)

    def _may_be_inconsistent(self, group: dist.ProcessGroup | None) -> bool:
        return self._is_cut_short or _frameworks.may_deliver_garbage(group)

    def _can_repeat(self) -> bool:
        has_loaded = self._run != self._training.lineage.run
        return self._is_in_loop and not (has_loaded or self._objects.follows_step)

    def _take_snapshot(self) -> None:
        step, old = self._next_step(), self._snapshots
        if self._is_held:
            self._objects.load(old[-1].copies)
        states = self._objects.read()
        # Keep the previous snapshot too if the previous step can still be rolled back: it may be a
        # delayed step in flight, or may have failed on another rank of this replica.
        needs_last = self._training.replica.delays() or dist.get_world_size() > 1
        kept = [s for s in old if s.step < step and needs_last and self._can_repeat()][-1:]
        spare = next((s.copies for s in old if s not in kept), [])
        copies = [state.copy(memory) for state, memory in zip_longest(states, spare)]
        self._snapshots, self._run = [*kept, _Snapshot(step, copies)], self._training.lineage.run
        self._is_in_loop, self._failures = True, 0
        self._has_attempted = self._is_held = self._is_from_run = self._is_cut_short = False

    # Moving snapshots between replicas during a regroup

    def transfer(self) -> _frameworks.ScriptTransfer:
        """Returns the callbacks with which regroup() moves the snapshots. Call load() after the
        regroup has succeeded. Collective within the replica."""
        every = of_all_ranks([snapshot.step for snapshot in self._snapshots])
        common = [s for s in self._snapshots if all(s.step in steps for steps in every)]
        return _frameworks.ScriptTransfer(
            partial(self._offer, common or self._snapshots), self._move
        )

    def load(self, loss_scale: float = 0) -> None:
        """Loads the snapshot that the regroup chose. A nonzero `loss_scale` is written to the
        GradScalers, to undo the reductions that a faulty replica's Infs or NaNs caused."""
        label, snapshot = self._arrived[-1]
        self._restore(snapshot, (False, False) if loss_scale else label.overflows)
        if loss_scale:
            self._objects.set_loss_scale(loss_scale)
            self._take_snapshot()
        self._has_joined, self._is_from_run = True, label.is_running

    def settle(self) -> None:
        """After a failure, rolls the objects back to the optimizer's step, so that a replica that
        leaves without a handover can save a consistent checkpoint. Does not communicate."""
        if self._has_joined and self._can_repeat() and _frameworks.failed(self._optimizer):
            step = self._training.replica.calls
            known = [*self._snapshots, *(snapshot for _, snapshot in self._arrived)]
            if fitting := [snapshot for snapshot in known if snapshot.step <= step]:
                self._restore(max(fitting, key=lambda snapshot: snapshot.step), (False, False))

    def _offer(self, snapshots: Sequence[_Snapshot]) -> list[_Label]:
        rest = None, repeat.overflows(self._training.replica), self._has_joined
        own = [_Label(s.step, [copy.digest for copy in s.copies], *rest) for s in snapshots]
        return [*own, *(label for label, _ in self._arrived)]

    def _move(self, route: _frameworks.ScriptRoute) -> None:
        """Sends each object of the leader's snapshot to the ranks that lack an identical copy.
        Collective."""
        comm, source = route.comm, route.source
        offers = {r: route.offers[r] for r in (source, *route.targets)}
        if comm.rank not in offers:
            return
        label, copies = _choose(offers[source], route.from_job, route.step), []
        known = [*self._snapshots, *(snapshot for _, snapshot in self._arrived)]
        for i, digest in enumerate(label.digests):
            lacking = [r for r in route.targets if all(x.digests[i] != digest for x in offers[r])]
            if comm.rank in lacking:
                copies.append(Copy.unpack(comm.receive_state(source)))
                continue
            copies.append(next(s.copies[i] for s in known if s.copies[i].digest == digest))
            if comm.rank == source and lacking:
                data = copies[-1].pack()
                for rank in lacking:
                    comm.send_state(data, rank)
        if not self._has_joined and comm.rank != source:
            self._expect_loadable(copies)
        self._arrived.append((label._replace(job=route.to_job), _Snapshot(label.step, copies)))

    def _expect_loadable(self, copies: Sequence[Copy]) -> None:
        """Checks that a newcomer can load `copies`, and raises ValueError otherwise. If it failed
        only after the regroup, the moments of the shard that it had taken over would be lost."""
        try:
            self._objects.load(copies)
        except ValueError:
            self._objects.load(self._snapshots[-1].copies)
            raise

    def _restore(self, snapshot: _Snapshot, overflows: repeat.Overflows) -> None:
        self._objects.load(snapshot.copies)
        if not self._objects.follows_step:
            _frameworks.repeat_from(self._optimizer, snapshot.step, overflows)
        self._snapshots, self._arrived = [snapshot._replace(step=self._next_step())], []
        self._run, self._is_in_loop, self._has_attempted = self._training.lineage.run, True, False
        self._began_at, self._is_cut_short = self._next_step(), False
