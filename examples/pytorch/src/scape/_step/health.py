# SPDX-License-Identifier: Apache-2.0
"""Finds the rank whose Infs or NaNs cause skipped steps. Gradients are read only after a skip."""

from __future__ import annotations

import math
import weakref
from collections.abc import Mapping, Sequence

import torch

from .._comm.collectives import objects_of
from .._comm.lifeline import PeerError, job_ranks
from .._model.parameters import Parameter, local
from .._watch.audit import PERIOD
from .._watch.finite import FiniteCheck, nonfinite_counts, peaks
from .replica import Replica
from .stop import StopVotes
from .symptoms import PATIENCE, SCALE_RANGE, Symptoms, combined, is_sick, why_hopeless

NOTICED_SKIPS = 64  # The C++ optimizer warns after this many consecutive skipped steps.
# A rank is removed from the run once its non-finite weights have been repaired this many times.
MOST_REPAIRS = 3
# The value of StepAgreement.change_request for non-finite weights. It also skips the step.
_DAMAGED = 2

# The current step's losses, per GradScaler. They are recorded only while steps are being skipped.
_losses: weakref.WeakKeyDictionary[object, list[torch.Tensor]] = weakref.WeakKeyDictionary()


def note_loss(scaler: object, loss: object) -> None:
    """Records the loss while steps are being skipped. If the loss itself is not finite, lowering
    the loss scale cannot help."""
    if scaler in _losses and isinstance(loss, torch.Tensor):
        _losses[scaler].append(local(loss.detach()))


def _synced(replica: Replica) -> list[Parameter]:
    return [p for p in replica.synced if not p.is_stand_in]


class Health:
    """Tracks the skipped steps and non-finite values of one optimizer on one rank.

    By default it only warns. After watch(), it also checks the weights in every step, and requests
    a regroup to repair or remove a faulty replica.

    Attributes:
        is_scaled: whether a GradScaler calls the steps. `scaler` is that one, if it is scape's.
        dropped: why this replica has to leave, if so.
        hopeless: why the run has to stop, if so. All ranks find that in the same step.
        stop_votes: whether a rank has had a SIGTERM, since the last change of ranks.
    """

    def __init__(self) -> None:
        self.is_scaled, self.dropped, self.hopeless = False, "", ""
        self.scaler: torch.amp.GradScaler | None = None
        self.is_watched, self._width, self._followers = False, 0, list[Health]()
        self._own, self._bad_losses, self.stop_votes = Symptoms(), 0, StopVotes()
        self._peaks: list[torch.Tensor] = []  # The extreme values of this step's gradients.
        self._has_outcome = self._was_delayed = self._needs_repair = False
        self._is_first_step = False
        self._repairs = self._next_comparison = 0
        self._unguarded: set[Parameter] = set()
        self._check = FiniteCheck()
        self._operands: torch.Tensor | None = None  # Scratch memory for skip_if_damaged().

    def watch(self, width: int, followers: Sequence[Health]) -> None:
        """Enables weight checks and regroup requests, also on behalf of `followers`, which belong
        to the optimizers in `also_steps`. Each replica has `width` ranks of the process group.

        After every step, the caller must then call note_outcome() on this object and each follower.
        """
        self._width, self._followers = width, [*followers]
        for each in self, *followers:
            each.is_watched = True

    def symptoms(self) -> Symptoms:
        own = self._own._replace(dropped=self.dropped)
        return combined([own, *(each._own for each in self._followers)])._replace(
            patience=own.patience
        )

    # Each step calls the following methods, in this order.

    def examine(self, replica: Replica, gradients: Sequence[torch.Tensor]) -> None:
        """Looks for the rank at fault while steps are being skipped. Call it once all gradients are
        available. After several consecutive skips, the call is collective."""
        if self._own.row:
            self._count(replica, gradients)
        if self.is_watched:
            self._follow_audit(replica)
            self._expect_same_start(replica)
            if self._width and self._own.row >= PATIENCE:
                self._judge(replica)
        elif self._has_outcome and (self._own.row or replica.audit.may_wait):
            self.note_outcome(replica, bool(replica.skipped()))
            if self._own.row + 1 == NOTICED_SKIPS:
                self._name_ranks(replica)
        # The first delayed call has no outcome yet, because outcomes arrive one step late.
        is_delayed = replica.delays()
        self._has_outcome, self._was_delayed = self._was_delayed or not is_delayed, is_delayed

    def request_change(self, replica: Replica, request: torch.Tensor) -> None:
        """Sets `request`, a StepAgreement's flag, if this rank needs a regroup.

        It also checks the weights for Inf and NaN. If such a weight does not affect the loss, no
        step is skipped, and the rank that owns it would spread it to all replicas.
        """
        if not (self.is_watched and len(request)):
            return
        if self.dropped or self.hopeless or any(h._needs_repair for h in (self, *self._followers)):
            request.fill_(1)
        self._check.mark(self._guarded(replica), request, _DAMAGED)

    def skip_if_damaged(self, nonfinite: torch.Tensor, request: torch.Tensor) -> None:
        """Increments the skip flag `nonfinite` if any rank has reported non-finite weights. Call it
        after `request` has been all-reduced."""
        if not (self.is_watched and len(request)):
            return
        if self._operands is None:
            with torch.inference_mode(False):
                self._operands = nonfinite.new_full((2, 1), _DAMAGED)
        # A delayed step's stream may still use the operands after this object is freed.
        if request.is_cuda:
            self._operands.record_stream(torch.cuda.current_stream(request.device))
        found, damaged = self._operands
        nonfinite += found.copy_(request).eq_(damaged)

    def note_outcome(self, replica: Replica, skipped: bool) -> None:
        """Updates the count of consecutive skipped steps from Replica.skipped(). Call it after
        GradScaler.update(). Further calls for the same step are ignored."""
        has_outcome, self._has_outcome, own = self._has_outcome, False, self._own
        if not has_outcome or not (skipped or own.row):
            return
        if not own.row and self.is_watched and self.scaler is not None:
            # With a delay, the step after the skipped one may have lowered the scale too.
            delay = replica.delay
            backoffs = 2 if delay and delay.is_prompt and delay.overflowed else 1
            lowered = self.scaler.get_backoff_factor() ** backoffs
            own = own._replace(scale=self.scaler.get_scale() / lowered)
        self._set(replica, own._replace(row=own.row + 1) if skipped else Symptoms())

    def expect_sound(self, replica: Replica) -> None:
        """Raises PeerError if the weights are not finite, which forces a regroup outside a step.
        Waits for the device."""
        if self._is_damaged(replica):
            raise PeerError("scape: this rank's weights have an Inf or a NaN")

    # regroup() calls the next two methods.

    def note_repair(self) -> None:
        self._repairs += 1
        if self.is_watched and self._repairs >= MOST_REPAIRS:
            self.dropped = f"its weights have had an Inf or a NaN {self._repairs} times"

    def resume(self, replica: Replica, row: int, scale: float) -> None:
        """Resumes after a regroup, with `row` as all ranks' count of consecutive skipped steps.
        Weights that are still non-finite are so on every rank, and are no longer checked."""
        self._has_outcome = self._was_delayed = self._needs_repair = False
        self._is_first_step, self.stop_votes = True, StopVotes()
        self._set(replica, self._own._replace(row=row, scale=scale) if row else Symptoms())
        if self.is_watched:
            self._unguarded = {*nonfinite_counts({p: p.tensor for p in _synced(replica)})}

    def _set(self, replica: Replica, own: Symptoms) -> None:
        """Stores the symptoms, and observes gradients and losses only while steps are skipped."""
        self._own, self._peaks = own, []
        if replica.queue is not None:
            others = [each for each in replica.queue.observers if each != self._observe]
            replica.queue.observers[:] = [*others, self._observe] if own.row else others
        if self.scaler is not None and own.row:
            _losses[self.scaler] = []
        elif self.scaler is not None:
            self._bad_losses = 0
            _losses.pop(self.scaler, None)

    def _observe(self, _: object, batch: Mapping[int, torch.Tensor]) -> None:
        self._peaks.append(peaks(batch.values(), next(iter(batch.values())).device))

    def _count(self, replica: Replica, gradients: Sequence[torch.Tensor]) -> None:
        own, device = self._own, replica.comm.memory.device
        dense = [p.tensor for p in replica.local.parameters]
        dense += [p for second in replica.second for p in second.parameters()]
        unseen = [local(p.grad).to_dense() for p in dense if p.grad is not None]
        unseen += gradients if replica.queue is None else ()
        largest = float(torch.cat([*self._peaks, peaks(unseen, device)]).abs().max())
        self._peaks = []
        if self.scaler is not None:
            is_finite = peaks(_losses.get(self.scaler, ()), device).isfinite().all()
            self._bad_losses = 0 if is_finite else self._bad_losses + 1
        bad, good = (0, own.good + 1) if math.isfinite(largest) else (own.bad + 1, 0)
        patience = self._patience(replica)
        self._own = own._replace(bad=bad, good=good, has_gradient=largest != 0, patience=patience)
        self._needs_repair |= self.is_watched and self._is_damaged(replica)

    def _patience(self, replica: Replica) -> int:
        if not self.is_scaled or self._bad_losses >= PATIENCE:
            return PATIENCE
        backoff = 0.5 if self.scaler is None else self.scaler.get_backoff_factor()
        backoffs = max(round(-math.log(SCALE_RANGE, backoff)), PATIENCE)
        # With a delay, the loss scale may fall only every second step; see Delay.note_delayed().
        return backoffs * (2 if replica.delays() else 1)

    def _guarded(self, replica: Replica) -> list[torch.Tensor]:
        tensors = [local(p.tensor) for p in _synced(replica) if p not in self._unguarded]
        if not self._unguarded:
            tensors += [each.engine.weight_residual for each in replica.parameter_sets]
        return tensors

    def _is_damaged(self, replica: Replica) -> bool:
        """Returns whether a checked weight has an Inf or a NaN. Waits for the device."""
        return not peaks(self._guarded(replica), replica.comm.memory.device).isfinite().all()

    def _follow_audit(self, replica: Replica) -> None:
        """Requests a repair if the audit found differing weights, at most once per PERIOD steps.
        Without that limit, a script that keeps editing weights would regroup in every step."""
        if replica.audit.needs_repair and replica.calls >= self._next_comparison:
            self._needs_repair, self._next_comparison = True, replica.calls + PERIOD

    def _expect_same_start(self, replica: Replica) -> None:
        """Raises PeerError if the weights are corrupt in the first step after a regroup, so that
        another regroup repairs them. Otherwise the new engines would find unequal weights and fail
        on all ranks."""
        is_first, self._is_first_step = self._is_first_step, False
        if is_first and (self._needs_repair or self._is_damaged(replica)):
            raise PeerError("scape: a rank's weights were damaged right after a regroup")

    def _judge(self, replica: Replica) -> None:
        own, width = self.symptoms(), self._width
        for group in replica.step_parts.groups:
            own = combined(objects_of(group, own))
        ranks = objects_of(replica.replicas.group, own)
        replicas = [combined(ranks[i : i + width]) for i in range(0, len(ranks), width)]
        own = replicas[replica.replicas.rank // width]
        if not self.dropped and is_sick(own, replicas):
            self.dropped = (
                f"its gradient had an Inf or a NaN in {own.bad} steps in a row, in which that of "
                "another replica was finite"
            )
        self.hopeless = self.hopeless or why_hopeless(replicas)

    def _name_ranks(self, replica: Replica) -> None:
        group = replica.replicas.group
        is_bad = objects_of(group, self._own.good < PATIENCE)
        if bad := [rank for rank, found in zip(job_ranks(group), is_bad) if found]:
            who = f"rank {bad[0]}" if len(bad) == 1 else f"ranks {bad}"
            replica.audit.warn(f"steps are skipped for an Inf or a NaN in the gradient of {who}")
