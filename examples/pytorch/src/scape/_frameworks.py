# SPDX-License-Identifier: Apache-2.0
"""The optimizer's internal interface for the framework integrations.

Integrations import only this module, public modules and their own `_shared`. They reach the
optimizer's parts through training_of(), replica_of() and checkpointer_of(). The other functions are
what several integrations do alike. Imports of the form `x as x` are re-exported for them.
"""

import weakref
from collections.abc import Iterable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from ._comm import plain as plain
from ._comm import standalone as standalone
from ._comm.collectives import maximum_over as maximum_over
from ._comm.collectives import objects_of as objects_of
from ._comm.consistency import agreeing as agreeing
from ._comm.error_text import without_prefix as without_prefix
from ._comm.failures import explain_errors as explain_errors
from ._comm.failures import has_script_lost_peer as has_script_lost_peer
from ._comm.failures import may_deliver_garbage as may_deliver_garbage
from ._comm.handlers import handler as handler
from ._comm.host import addresses as addresses
from ._comm.host import descriptors as descriptors
from ._comm.host import door as door
from ._comm.host import guarded_store as guarded_store
from ._comm.host import trust as trust
from ._comm.lifeline import Lifeline as Lifeline
from ._comm.lifeline import PeerError as PeerError
from ._comm.notices import announce as announce
from ._comm.notices import log as log
from ._comm.script_collectives import guard_script_collectives as guard_script_collectives
from ._comm.standalone import connect as connect
from ._comm.topology import check_request as check_request
from ._comm.topology import checked_options as checked_options
from ._comm.topology import group_of_one as group_of_one
from ._comm.topology import inherited as inherited
from ._comm.topology import ranks_of
from ._core import MOST_STEPS_APART as MOST_STEPS_APART
from ._model.options import TORCH_FLAGS as TORCH_FLAGS
from ._model.rank_local import RankLocal as RankLocal
from ._model.recipe import Preset as Preset
from ._model.recipe import describe
from ._model.selection import Entry as Entry
from ._model.selection import entries_of as entries_of
from ._model.selection import patterns_of as patterns_of
from ._optimizer import delivery
from ._optimizer.checkpointer import Checkpointer
from ._optimizer.join import can_catch_up as can_catch_up
from ._optimizer.parameter_change import train_new_parameters
from ._optimizer.regrouper import Regrouping
from ._optimizer.training import Training
from ._regroup.leader_settings import set_options as set_options
from ._regroup.roster import NobodyStaysError as NobodyStaysError
from ._regroup.script import ScriptRoute as ScriptRoute
from ._regroup.script import ScriptTransfer as ScriptTransfer
from ._state import adamw as adamw
from ._state import local as local_state
from ._state import rank_files as rank_files
from ._state import replica_keys
from ._state.adamw import MOMENTS as MOMENTS
from ._state.dcp import Template as Template
from ._state.dcp import stored_entries as stored_entries
from ._state.format import KEY as KEY
from ._state.format import find_parts as find_parts
from ._state.format import pad_records as pad_records
from ._state.format import rank_of as rank_of
from ._state.format import restore_rank_local as restore_rank_local
from ._state.local import LocalState as LocalState
from ._state.local import encode as encode
from ._state.local import expect_in_memory as expect_in_memory
from ._state.local import own_tensors as own_tensors
from ._state.local import warn_of_rank_0 as warn_of_rank_0
from ._state.replica_keys import ranks_to_load as ranks_to_load
from ._state.replica_keys import replicas_in as replicas_in
from ._step import repeat as repeat
from ._step.backward import displace_others
from ._step.replica import Replica
from ._step.sketch import Sketch
from ._step.stop import catch_sigterm
from ._watch import local_clipping as local_clipping
from ._watch.gradient_watch import GradientWatch as GradientWatch
from ._watch.torch_guards import in_callback as in_callback
from .optimizer import SparseOptimizer

_LOGGED = (
    *("wait_ms", "total_wait_ms", "transfer_ms", "link_mbit_per_s", "late_rank", "late_ms"),
    *("bytes", "density"),
)


def training_of(optimizer: SparseOptimizer) -> Training:
    return optimizer._training


def replica_of(optimizer: SparseOptimizer) -> Replica:
    """A regroup, a load or a new parameter replaces the result, so do not keep it."""
    return optimizer._replica


def checkpointer_of(optimizer: SparseOptimizer) -> Checkpointer:
    return optimizer._checkpointer


# The step


def skipped(optimizer: SparseOptimizer) -> torch.Tensor:
    """Whether the last step was skipped, as a bool on the weights' device. Does not wait. After a
    delayed step it is the flag of the step before."""
    return optimizer._replica.skipped()


def describe_settings(optimizer: SparseOptimizer) -> str:
    """Returns the settings in effect, as keyword arguments."""
    return describe(optimizer._training.options)


def metrics(optimizer: SparseOptimizer) -> dict[str, float]:
    """Returns what a framework logs of the last step. Waits for the device, but for no peer."""
    if optimizer._replica.interrupted:
        return {}
    report = optimizer.report()
    return {f"scape/{key}": float(report[key]) for key in _LOGGED}


def warn(optimizer: SparseOptimizer, text: str) -> None:
    """Warns once per optimizer and text."""
    optimizer._replica.audit.warn(text)


# The delay


def has_delay(optimizer: SparseOptimizer) -> bool:
    """Whether the optimizer was made with `delay=1`, even if the delay has not begun yet."""
    return optimizer._replica.delay is not None


def is_divided(optimizer: SparseOptimizer) -> bool:
    """Whether micro_batches() has divided the coming step."""
    return optimizer._replica.shares.total > 0


def is_last_micro_batch(optimizer: SparseOptimizer) -> bool:
    return optimizer._micro_batches.is_last_pass


def is_joinable(optimizer: SparseOptimizer) -> bool:
    """Whether the optimizer has been in a Join, so that some ranks may take only its steps."""
    return optimizer._training.attendance is not None


def set_run_length(optimizer: SparseOptimizer, steps: int) -> None:
    """Collective. Tells the optimizer the run's total number of steps. A sparsity warm-up that is a
    share of the run follows it. The optimizer also warns if a delay without damping begins in the
    first half of the run."""
    training = optimizer._training
    training.run_length = int(steps)
    if share := training.options.choices.warm_up_share:
        training.set_ramp_steps(int(share * steps))


def calls(optimizer: SparseOptimizer) -> int:
    """Returns the script's position: the number of steps taken or skipped, including those in a
    loaded scape checkpoint, minus the steps that the script has yet to replay."""
    return optimizer._replica.calls - optimizer._replica.repeats


def skips_in_flight(optimizer: SparseOptimizer) -> bool:
    """Waits for the delayed step in flight, if any, and returns whether it is skipped."""
    replica = optimizer._replica
    replica.join()
    return replica.in_flight and replica.delay is not None and bool(replica.delay.sent[0])


def deliver_at_end(optimizer: SparseOptimizer, keeps_weights: bool = False) -> None:
    """Collective. Applies the pending delayed update at the end of training, or drops it if the run
    `keeps_weights` that it has evaluated or saved. If training stopped between micro-batches, that
    is impossible, and this function warns instead."""
    if optimizer._replica.in_flight and optimizer._replica.in_step:
        warn(optimizer, "training ended within a step, so the weights lack the delayed step before")
    else:
        delivery.deliver(optimizer._training, keeps_weights)


def deliver_after_load(optimizer: SparseOptimizer) -> None:
    """Collective. Applies a checkpoint's pending update, unless the next step is delayed, because
    an undelayed step needs gradients at up-to-date weights. Call it once both the model and the
    optimizer are loaded."""
    if not optimizer._replica.delays():
        optimizer.deliver()


# Gradients


def reading_gradients(kind: type[SparseOptimizer], attribute: str) -> type[SparseOptimizer]:
    """Returns a subclass of `kind` that reads gradients from `attribute` instead of `grad`."""
    return type(kind.__name__, (kind,), {"_gradient_name": attribute})


def close_gradients(optimizer: SparseOptimizer, parameters: Iterable[torch.Tensor]) -> None:
    """Declares that these parameters get no more gradients in this step, so that overlap_backward
    can send their buckets."""
    queue = optimizer._replica.queue
    if queue is not None and queue.in_step:
        queue.close([queue.places[id(p)] for p in parameters])


def stop_taking_gradients(optimizer: SparseOptimizer) -> None:
    """Removes the hooks of overlap_backward for good."""
    displace_others(None, (p.tensor for p in optimizer._training.parameters))


class NormEstimate:
    """Estimates the mean gradient's norm from a count sketch, before an undelayed or first step."""

    def __init__(self, optimizer: SparseOptimizer, of_freed: bool) -> None:
        """`of_freed` also covers the gradients that overlap_backward frees during the backward
        pass, at the cost of one extra pass over each."""
        self._optimizer = optimizer
        self._freed: Sketch | None = None
        if optimizer.overlap_backward and of_freed:
            sketch = self._freed = Sketch(optimizer._training.device)
            alive = weakref.ref(optimizer)

            def observe(parameters: Any, batch: Any) -> None:
                replica = None if (owner := alive()) is None else owner._replica
                if replica is not None and not (replica.delays() and replica.has_norm):
                    sketch.add_batch(parameters, batch)

            self._observe = observe
            optimizer._training.observers.append(observe)
            self._after_step = optimizer.register_step_post_hook(lambda *_: sketch.clear())

    def __call__(self) -> torch.Tensor | None:
        """Collective. Returns the estimate, or None if the gradients were freed unsketched."""
        train_new_parameters(self._optimizer._training)
        replica = self._optimizer._replica
        divisor = replica.shares.divisor
        own = replica.local.own_square() if replica.local.parameters else None
        if replica.queue is None or not replica.in_step:
            sketch = Sketch(self._optimizer._training.device)
            sketch.add_tables([parameter_set.table for parameter_set in replica.parameter_sets])
            return sketch.mean_norm(replica.replicas.group, own) / divisor
        if self._freed is None:
            return None
        replica.settle()  # Wait for the worker, which fills the sketch.
        return self._freed.mean_norm(replica.replicas.group, own) / divisor

    def close(self) -> None:
        if self._freed is not None:
            self._optimizer._training.observers.remove(self._observe)
            self._after_step.remove()
            self._freed = None


# Process groups


def replica_ranks(optimizer: SparseOptimizer) -> tuple[int, ...]:
    """Returns the global ranks of the optimizer's process group."""
    return ranks_of(optimizer._replica.replicas.group)


def overlaps_masks(optimizer: SparseOptimizer) -> bool:
    """The argument `overlap_masks`, with its default resolved."""
    return optimizer._replica.overlap_masks


def set_timeout(optimizer: SparseOptimizer, timeout: timedelta) -> None:
    """Sets the timeout of the groups that overlap_backward, delay and regroup have made."""
    optimizer._replica.set_timeout(timeout)


# Changes of ranks


def regroup(
    optimizer: SparseOptimizer,
    group: dist.ProcessGroup | None,
    leave: bool = False,
    run: str | None = None,
    script: ScriptTransfer | None = None,
) -> Regrouping:
    """Collective. Like optimizer.regroup(), with more results. Ranks must share the name `run`."""
    result: Regrouping = optimizer._regrouper.regroup(group, leave, run, script)
    return result


def watch_health(optimizer: SparseOptimizer, width: int) -> None:
    """Lets steps request a regroup that repairs or removes a faulty replica. Each replica has
    `width` ranks of the process group. Call change_agreed() after every step."""
    followers = [each.health for each in optimizer._training.followers]
    optimizer._training.health.watch(width, followers)


def expect_sound(optimizer: SparseOptimizer) -> None:
    """Raises PeerError if a regroup has to repair this rank's weights before they are saved."""
    for each in stepped_by(optimizer):
        each._training.health.expect_sound(each._replica)


def change_agreed(optimizer: SparseOptimizer) -> bool:
    """Returns whether any rank requested a regroup in the last step that was applied. The result is
    the same on all ranks of all replicas. Waits for the device."""
    replica = optimizer._replica
    if replica.change is None:
        return False
    change, was_skipped = torch.stack([replica.change.bool().any(), replica.skipped()]).tolist()
    for each in optimizer._training, *optimizer._training.followers:
        if each.health.is_watched:
            each.health.note_outcome(each.replica, was_skipped)
    return bool(change)


def interrupt(optimizer: SparseOptimizer) -> None:
    """Reports a failure that was seen elsewhere. Only regroup() and saving work afterwards."""
    optimizer._regrouper.interrupt()


def failed(optimizer: SparseOptimizer) -> bool:
    """Whether the optimizer has to regroup before it can step."""
    return optimizer._replica.interrupted


# Repeated steps


def stepped_by(optimizer: SparseOptimizer) -> list[SparseOptimizer]:
    """Returns the optimizer, followed by the optimizers in its `also_steps`."""
    return [optimizer, *optimizer._followers]


def repeat_from(optimizer: SparseOptimizer, step: int, flags: repeat.Overflows) -> None:
    """Rewinds calls() to `step`, so that the script replays steps. Until it has caught up,
    step() does not update the weights."""
    for each in stepped_by(optimizer):
        repeat.repeat_from(each._replica, step, flags)


# Rank-local tensors


def rank_local_tensors(optimizer: SparseOptimizer) -> local_state.Tensors:
    """The rank-local tensors that the optimizer's state holds, by name."""
    return local_state.saved_tensors(optimizer._replica.local)


# Checkpoints


def replica_key(optimizer: SparseOptimizer) -> replica_keys.ReplicaKey:
    """Names this rank's replica and its part of the model in a saved state."""
    return replica_keys.this_replica(optimizer._replica)


def gathered_parts(optimizer: SparseOptimizer) -> dict[str, Any] | None:
    """Collective. Gathers all replicas' state for this model partition on replica 0."""
    return optimizer._checkpointer.gathered_parts(0)


# The agreed stop


def stop_requested(optimizer: SparseOptimizer) -> bool:
    """Returns whether any rank has had a SIGTERM. It sends nothing, and any rank may call it at any
    time between steps.

    The result turns true on all ranks after the same `optimizer.step()`, and stays true. That is
    the first step that begins to send after the signal, skipped or not, or one later with a delay,
    and one more on a GPU. It covers the replicas, their model-parallel ranks and `pipeline_group`.

    A call on the main thread installs the handler for SIGTERM, which then no longer ends this
    process, and calls the handler that was there before. So call it once before training too. The
    caller saves, and exits with STOPPED_STATUS.
    """
    catch_sigterm()
    training = optimizer._training
    return (training.leader or training).health.stop_votes.is_requested()
