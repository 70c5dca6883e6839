# SPDX-License-Identifier: Apache-2.0
"""Membership, which regroups an optimizer whenever replicas join, leave or fail.

The section "Membership" of docs/architecture.md explains the protocol and its terms.
"""

from __future__ import annotations

import atexit
import math
import os
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import timedelta
from numbers import Real

import torch
import torch.distributed as dist

from ... import _frameworks
from ..._frameworks import PeerError, log
from ...optimizer import SparseOptimizer
from . import _open_files, _sickness, network
from ._history import History
from ._objects import Stateful
from .delegate import Delegate, Ended, Offer
from .replica import CutRelay, of_all_ranks

TOTAL = "the total of steps()"
# How long the first rank waits for a new group before it syncs with the replica's other ranks
# again.
WAIT_SECONDS = 0.5


def _check_arguments(optimizer: object, run: object, timeout: object, secret: object) -> None:
    if not isinstance(optimizer, SparseOptimizer):
        raise TypeError(f"scape: optimizer is a {type(optimizer).__name__}, expected scape's")
    if not isinstance(run, str):
        raise TypeError(f"scape: run is {run!r}, expected a name")
    if not (secret is None or isinstance(secret, str)):
        raise TypeError(f"scape: secret is a {type(secret).__name__}, expected a text")
    if isinstance(timeout, bool) or not isinstance(timeout, Real):
        raise TypeError(f"scape: timeout is {timeout!r}, expected a number of seconds")
    if not 1 <= float(timeout) < math.inf:
        raise ValueError(f"scape: timeout is {timeout}, expected at least 1 second")


def _cause(error: BaseException) -> str:
    """Returns the first line of the error's root cause, without gloo's generic advice.

    Callers log this text, because a log record that held the exception would keep the failed
    process group alive.
    """
    while error.__cause__ is not None:
        error = error.__cause__
    line = _frameworks.without_prefix(error).partition("\n")[0]
    return line.partition(" This is typically")[0]


class Membership:
    """Trains this replica together with all other replicas that use the same torchft Lighthouse.

    The default process group must span exactly this replica, and the optimizer must be built on its
    ranks alone. All of these ranks must make each call, except for leave(). The replica joins the
    others in its first sync().

    Args:
        lighthouse: the Lighthouse's URL, such as "http://host:29510".
        run: the name of the training run. A replica is refused if its name differs from that of the
            replicas that are already training.
        timeout: how many seconds a replica waits for the others in a collective, and how long it
            keeps training without an answer from the Lighthouse. It must exceed the longest pause
            between two steps, and the Lighthouse's heartbeat timeout. The collectives' timeout
            doubles if a step times out although no replica was lost.
        state: objects with state_dict() and load_state_dict(), such as a scheduler. They are copied
            before each step. After a membership change, all replicas restore them to the values
            that they had when `step` began.
        address: the local address on which this rank listens. By default it is the address through
            which this machine reaches the Lighthouse.
        pg_options: NCCL's settings for the groups between the replicas. CPUs ignore them.
        secret: a text that all replicas share, by default the environment variable SCAPE_SECRET.
            Replicas prove it to each other before any state moves. It may be empty on loopback.
        allow_pickle: whether values in `state` may travel as pickles, which lets any replica run
            code on the others. Otherwise they must load with torch's `weights_only`.

    Attributes:
        rank, size: this replica's index and the number of replicas; 0 and 1 until it has joined.
        left: whether leave() has taken effect.
        group: the optimizer's current process group across the replicas. It is None before this
            replica has joined, and after it has handed its state over or called close().
        lost: the ranks of the previous group whose state was lost in the last membership change.
        received_bytes: the bytes of state and weights that this rank received in that change.

    Raises:
        ConnectionError: if no Lighthouse answers within the timeout.
        RuntimeError: if the limit on open files is too low.
        ValueError: if `address` is not loopback, and the secret is empty.
    """

    def __init__(
        self,
        optimizer: SparseOptimizer,
        lighthouse: str,
        *,
        run: str = "",
        timeout: float = 60.0,
        state: Iterable[Stateful] = (),
        address: str | None = None,
        pg_options: dist.ProcessGroupNCCL.Options | None = None,
        secret: str | None = None,
        allow_pickle: bool = False,
    ) -> None:
        _check_arguments(optimizer, run, timeout, secret)
        self._pg_options = _frameworks.checked_options("scape: pg_options", pg_options)
        endpoint = network.endpoint_of(lighthouse)
        self._state = History(optimizer, state, allow_pickle)
        self._address = network.address_towards(*endpoint) if address is None else address
        self._secret = _frameworks.trust.Secret(secret)
        with network.listen_on(self._address) as trial:
            self._secret.expect_for(trial.getsockname()[0])
        _frameworks.trust.is_network_trusted()  # It raises if the variable is invalid.
        self._optimizer, self._run, self._timeout = optimizer, run, float(timeout)
        training = _frameworks.training_of(optimizer)
        self._device = training.replica.replicas.carrier
        if pg_options is not None and self._device.type != training.device.type:
            raise ValueError(
                "scape: pg_options are for NCCL, and this optimizer sends through the host; give "
                "it transport='nccl', or node_pg_options for the groups within a node"
            )
        # The ranks of this replica that share this rank's process group across the replicas.
        self._ranks = _frameworks.replica_ranks(optimizer)
        if max(self._ranks) >= dist.get_world_size():
            raise ValueError(
                "scape: the optimizer's process_group has ranks of other replicas; an optimizer "
                "has one Membership, and is built on the ranks of its own replica"
            )
        groups = 1 + (optimizer.overlap_backward or _frameworks.has_delay(optimizer))
        sizes = groups + _frameworks.has_delay(optimizer), len(self._ranks), dist.get_world_size()
        room, shortage = min(of_all_ranks(_open_files.room(*sizes)))
        if room < 2:
            raise RuntimeError(shortage)
        self.rank, self.size, self.left = 0, 1, False
        self.group: dist.ProcessGroup | None = None
        self.lost: list[int] = []
        self.received_bytes = 0
        self._is_leaving = self._has_failed = self._is_finished = self._is_closed = False
        self._has_left_with_all = False
        # The largest `total` that any replica had passed to steps() at the last membership change.
        self._latest_total = 0
        self._process, self._relay = os.getpid(), CutRelay()
        self._kind = kind = {
            "run": repr(run),
            "the device": training.device.type,
            "the transport": "nccl" if self._device.type == "cuda" else "host",
            "the number of ranks per replica": str(dist.get_world_size()),
            "the optimizer's process_group": str(of_all_ranks(self._ranks)[0]),
            "state": self._state.classes,
            TOTAL: "not given",
        }
        self._delegate: Delegate | None = None
        error = None
        if dist.get_rank() == 0:
            try:
                how = self._address, self._secret, kind, self._timeout, self._relay.announce
                self._delegate = Delegate(
                    lighthouse, *how, room if room < _open_files.PLENTY else 0
                )
            except ConnectionError as e:
                error = e
        if (text := of_all_ranks(error and str(error))[0]) is not None:
            raise error or ConnectionError(text)
        self._relay.start()
        training.replica.wants_change = self._wants_change
        _frameworks.watch_health(optimizer, len(self._ranks))
        if self._device.type == "cuda":
            _frameworks.guard_script_collectives()
        atexit.register(self.close)

    @property
    def step(self) -> int:
        """The number of the next step, counted from 0. A regroup can lower it by up to two."""
        return _frameworks.calls(self._optimizer)

    def steps(self, total: int) -> Iterator[int]:
        """Yields `step` until all replicas have taken `total` steps, or this replica has left.

        The loop's body must step the optimizer inside attempt(). Replicas may pass different
        totals, as in a loop over epochs. But a newcomer is refused if its loop would end in the
        middle of the other replicas' loop, or theirs in the middle of its own.
        """
        if self.group is None:
            self._kind[TOTAL] = "given"
        if self._delegate is not None:
            self._delegate.note_loop(self.step, math.ceil(min(max(total, 0), sys.maxsize)))
        while True:
            is_over = self.step > total or self.step == total < self._latest_total
            # The other replicas may already be in a later steps() loop. This one is then skipped.
            if self.group is not None and is_over:
                self._state.note_loop_skipped()
                return
            done = self.group is not None and self.step >= total
            changed = self.sync(done=done)
            if self.left or (done and not changed):
                return
            if self.step < total:
                yield self.step

    @_frameworks.handler
    def attempt(self) -> Iterator[None]:
        """A context manager that ends its block early, without raising, if the optimizer or a
        collective on `group` fails because a replica is lost. The next sync() then regroups."""
        if self.group is None or self.left:
            raise RuntimeError(
                "scape: attempt() is for a replica that trains with the others: after the first "
                "steps() or sync(), and before it has left"
            )
        self._state.note_attempt()
        try:
            yield
        except BaseException as error:
            if not _frameworks.has_script_lost_peer(error, self.group):
                raise
            self._note_failure(error)

    def sync(self, done: bool = False) -> bool:
        """Regroups if replicas have joined, left or failed. Call it before each step.

        Returns True after a regroup, which may change `step`, `rank`, `size` and the objects in
        `state`. If no regroup is due, it returns False without communicating.

        After the last step pass `done=True`, which also applies a pending delayed step. False then
        means that all replicas have finished, and True that the loop must continue from `step`.

        Raises:
            ValueError: if this replica is refused because its model, options, run or secret
                differ.
            TypeError: if a value in `state` needs pickle, which is not allowed.
            RuntimeError: if one of this replica's ranks is lost, the others have finished without
                it, it is dropped for Infs or NaNs, the run keeps skipping steps, or a step or a
                regroup keeps failing although no replica is lost.
        """
        if self._is_closed or self.left:
            raise RuntimeError("scape: this replica has left, or its Membership is closed")
        if self._delegate is not None:
            self._delegate.note_step()
        self._set_finished(False)
        optimizer = self._optimizer
        healthy = self.group is not None and not (self._has_failed or _frameworks.failed(optimizer))
        if healthy and not done and not _frameworks.change_agreed(optimizer):
            self._state.before_step(self.group)
            return False
        self._state.before_change(self.group, failed=not healthy)
        delivered = False
        if healthy and done:
            with self.attempt():
                optimizer.deliver()
                _frameworks.expect_sound(optimizer)
                delivered = True
                self._barrier()
        try:
            dropped = _sickness.why_dropped(optimizer)
            self._is_leaving |= bool(dropped)
            own = delivered, self._has_failed or _frameworks.failed(optimizer)
            votes = of_all_ranks(own)
            delivered, failed = all(vote[0] for vote in votes), any(vote[1] for vote in votes)
            changed = (failed or not delivered) and self._change(failed, delivered)
        except BaseException:
            self.close()
            raise
        if self.left and not self._has_left_with_all:
            self._state.settle()
            self.close()
            if dropped:
                raise RuntimeError(
                    f"scape: this replica is dropped: {dropped}. Check its device and its data "
                    "before you start it again"
                )
        elif not changed:
            self._set_finished(True)
            self._state.note_loop_ended()
        return changed

    def leave(self) -> None:
        """Asks to leave the run after the next step, handing this replica's state to the others.

        No state is lost. steps() then ends, and `left` becomes True. It is enough that one rank of
        the replica calls this, and a signal handler may do so. If no replica stays, those that
        leave keep their state and `group` until close(), so that they can save a checkpoint.
        """
        self._is_leaving = True

    def close(self) -> None:
        """Frees the threads and sockets. It is also called automatically at exit.

        After the last step, it waits until the other replicas call it too. If it is called earlier,
        the other replicas treat this one as lost.
        """
        if self._is_closed or self._process != os.getpid():
            return
        self._is_closed = True
        atexit.unregister(self.close)
        if (self._is_finished or self._has_left_with_all) and dist.is_initialized():
            with suppress(PeerError):
                self._barrier()
        self._relay.close()
        if self._delegate is not None:
            self._delegate.close()
        self.group = None

    def _wants_change(self) -> bool:
        return self._is_leaving or (self._delegate is not None and self._delegate.wants_change)

    def _set_finished(self, finished: bool) -> None:
        if finished != self._is_finished and self._delegate is not None:
            self._delegate.set_finished(finished, self.step)
        self._is_finished = finished

    def _barrier(self) -> None:
        _frameworks.maximum_over(self.group, torch.zeros(1, device=self._device))

    def _note_failure(self, error: BaseException) -> None:
        log.warning("scape: waiting for a new group at step %d: %s", self.step, _cause(error))
        self._state.note_failure()
        is_split = dist.get_world_size() > len(self._ranks)
        if is_split and self._state.has_stepped() and not _frameworks.failed(self._optimizer):
            # The replica's other ranks may already be in the next forward pass, which needs this
            # rank. So only close the group, and all ranks fail together in the next step.
            _frameworks.standalone.close(self.group)
            return
        self._has_failed = True
        _frameworks.interrupt(self._optimizer)

    def _change(self, failed: bool, done: bool) -> bool:
        """Waits for new groups until this replica has joined one or has left, and returns True.
        Returns False instead if this replica and the others have all finished the run."""
        while True:
            if failed:
                _frameworks.interrupt(self._optimizer)
            answer = self._wait(failed, done)
            if isinstance(answer, Offer):
                if failed := not self._join(answer):
                    continue
                self._has_failed = False
                if answer.plan.staying == 0:
                    self.left = self._has_left_with_all = True
                    if self._delegate is not None:
                        self._delegate.keep_for_saving()
                if self.left or answer.plan.has_quorum:
                    return True
            elif answer is None:
                if self.group is not None:
                    log.warning("scape: leaving without a handover; other replicas have the run")
                self.left = True
                return True
            elif answer.error is not None:
                raise answer.error
            else:
                return False

    def _wait(self, failed: bool, done: bool) -> Offer | Ended | None:
        """Waits for the delegate's answer, and shares it with all ranks of this replica. Returns
        None if the replica should leave without handing its state over."""
        delegate, asked_to_leave = self._delegate, None
        since = warned = stayed = time.monotonic()
        answer: Offer | Ended | None = None
        while True:
            gives_up = False
            if delegate is not None and asked_to_leave is not None:
                answer, now = delegate.answer(WAIT_SECONDS), time.monotonic()
                if not asked_to_leave:
                    stayed = now
                elif answer is None:
                    # Allow several timeouts, since dropping a hung replica alone can take one.
                    gives_up = not delegate.hasten_exit() or now - stayed > 3 * self._timeout
                    answer = delegate.answer(0)
                if answer is None and now - warned > self._timeout:
                    warned = now
                    log.warning(
                        "scape: no new group after %.0f s. Is the Lighthouse up, with at least its "
                        "--min_replicas? Is the run paused?",
                        now - since,
                    )
            votes = of_all_ranks((self._is_leaving, answer, gives_up))
            if leaving := any(vote[0] for vote in votes):
                self._is_leaving = True
            _, answer, gives_up = votes[0]
            if answer is not None or gives_up or (leaving and self.group is None):
                return answer
            if delegate is not None and asked_to_leave is None:
                delegate.ask(failed, leaving, done, self.step)
            asked_to_leave = leaving

    def _connect(self, offer: Offer) -> dist.ProcessGroup:
        plan, timeout = offer.plan, timedelta(seconds=self._timeout * 2**offer.plan.doublings)
        lifeline = (self._delegate or self._relay).lifeline(offer)
        with _frameworks.explain_errors():
            store = lifeline.run(lambda: network.open_store(*plan.store, self._secret, timeout))
        ranks, replicas, width = self._ranks, len(plan.names), dist.get_world_size()
        return _frameworks.connect(
            dist.PrefixStore(f"{plan.key} {ranks[0]}", store),
            offer.place * len(ranks) + ranks.index(dist.get_rank()),
            replicas * len(ranks),
            self._device,
            timeout,
            address=self._address,
            job_ranks=[i * width + rank for i in range(replicas) for rank in ranks],
            job_size=replicas * width,
            lifeline=lifeline,
            options=_frameworks.inherited(self._pg_options),
        )

    def _succeeds(self, offer: Offer, error: Exception | None) -> bool:
        """Returns whether `error` is None on all ranks of this replica. A rank with an error closes
        the offered group, so that its peers stop waiting. Collective within the replica."""
        if error is not None:
            log.warning(
                "scape: a change of replicas has failed, and starts over: %s", _cause(error)
            )
            (self._delegate or self._relay).lifeline(offer).cut("a change of replicas has failed")
        return all(of_all_ranks(error is None))

    def _join(self, offer: Offer) -> bool:
        """Connects to the offered group and regroups the optimizer on it. Returns False if that
        failed, so that the replica must wait for another offer."""
        optimizer, width = self._optimizer, len(self._ranks)
        # If no replica stays, the leaving replicas keep their state so that they can save it.
        leaves = 0 < offer.plan.staying <= offer.place
        if offer.plan.staying == 0 and offer.plan.is_intact:
            try:
                optimizer.deliver()
                _frameworks.expect_sound(optimizer)
                self._barrier()
            except PeerError as error:
                return self._succeeds(offer, error)
            return self._succeeds(offer, None)
        try:
            group = self._connect(offer)
        except (PeerError, PermissionError) as error:
            return self._succeeds(offer, error)
        if not self._succeeds(offer, None):
            return False
        script, before = self._state.transfer(), self.step
        try:
            result = _frameworks.regroup(optimizer, group, leaves, self._run or None, script)
        except PeerError as error:
            return self._succeeds(offer, error)
        except _frameworks.NobodyStaysError:
            # All replicas that would have taken over the state were refused. Wait for a plan
            # without them.
            return False
        if not self._succeeds(offer, None):
            return False
        self.lost, self.received_bytes = [*result.lost], result.received_bytes
        _sickness.log_notes(result.notes, offer.plan.names, width)
        if leaves:
            self.left = True
            return True
        self._state.load(result.loss_scale)
        if self.group is not None and self.step > before + _frameworks.MOST_STEPS_APART:
            log.warning(
                "scape: others have reached step %d without this replica, whose state of step %d "
                "is dropped",
                self.step,
                before,
            )
        self.group, self.rank, self.size = result.group, result.rank // width, result.size // width
        places = [member // width for member in result.members[::width]]
        self._latest_total = max(offer.plan.totals[place] for place in places)
        if self._delegate is not None:
            self._delegate.joined(offer, places, result.step)
        lost = f"; the state of ranks {self.lost} is lost" if self.lost else ""
        log.info("scape: replica %d of %d at step %d%s", self.rank, self.size, self.step, lost)
        return True
