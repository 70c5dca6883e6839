# SPDX-License-Identifier: Apache-2.0
"""The hook through which torch's Join takes a rank's missed steps, and then makes the models equal.

join.py has the messages within a step.
"""

import torch
from torch.distributed.algorithms.join import JoinHook

from .._comm.communicator import is_dense
from .._comm.hashes import hashes_of
from .._model.parameters import local
from .._model.storage import absence
from .._torch import internals
from . import join
from .delivery import deliver
from .training import Training, on_own_device


class Hook(JoinHook):  # type: ignore[misc]
    """See SparseOptimizer.join_hook() for the arguments and exceptions."""

    def __init__(self, training: Training, scheduler: object, divides_by_all: bool) -> None:
        if training.replica.second or training.leader is not None:
            raise ValueError(
                "scape: Join cannot take the steps of a second optimizer; do not call "
                "average_gradients(), and with also_steps give Join only the first optimizer"
            )
        if training.options.overlap_backward and not divides_by_all:
            raise ValueError(
                "scape: overlap_backward scales gradients before the active ranks are known, so it "
                "needs divide_by_initial_world_size=True"
            )
        self._training, self._schedulers = training, join.schedulers_of(scheduler)
        self._every = training, *training.followers
        self._attendance = training.attendance or join.Attendance(training.replica.replicas)
        training.attendance, self._attendance.divides_by_all = self._attendance, divides_by_all
        training.replica.note_join()

    def main_hook(self) -> None:
        """Takes a step that this rank's script does not take."""
        with self._attendance.absent([p.tensor for each in self._every for p in each.parameters]):
            for each in self._every:
                each.send_no_gradients()
                each.replica.audit.has_run_out = True
            self._training.optimizer.step()

    @on_own_device
    def post_hook(self, is_last_joiner: bool) -> None:
        if self._attendance.end([each.replica for each in self._every], self._schedulers):
            deliver(self._training)
        for each in self._every:
            each.replica.audit.has_run_out = False
            _equalize(each, is_last_joiner)


def _shared_tensors(training: Training) -> dict[str, torch.Tensor]:
    """Returns this rank's part of the tensors that all replicas should have alike, by a key that is
    the same on all. An optimizer in another one's `also_steps` answers only for what it trains."""
    found = {p.tensor: f"parameter {i}" for i, p in enumerate(training.parameters) if p.listed}
    if (model := training.rank_local.model) is not None and training.leader is None:
        found = {p: name for name, p in model.named_parameters()} | found
        for prefix, module in model.named_modules():
            buffers, unsaved = module.named_buffers(recurse=False), internals.non_persistent_buffers
            found |= {b: f"{prefix}.{name}" for name, b in buffers if name not in unsaved(module)}
    own = training.rank_local.tensors(found) | training.tensors_of_followers()
    parts = {key: local(t).detach() for t, key in found.items() if t not in own and not absence(t)}
    return {key: part for key, part in parts.items() if is_dense(part) and part.numel()}


@torch.no_grad()  # type: ignore[untyped-decorator]
def _equalize(training: Training, is_last: bool) -> None:
    """Collective. Gives all replicas the tensors of the last one to run out, as DDP does. A rank
    that had run out lacks what the script has done between the later steps."""
    replica, tensors = training.replica, _shared_tensors(training)
    hashes = hashes_of([*tensors.values()], training.device) if tensors else []
    own = {key: [f"{t.shape} {t.dtype}", h] for (key, t), h in zip(tensors.items(), hashes)}
    if replica.replicas.same([own])[0]:
        return
    ranks = replica.replicas.gather_objects([is_last, own])
    source = max(range(len(ranks)), key=lambda rank: (ranks[rank][0], rank))
    apart = []
    for key in ranks[source][1]:
        kinds, values = zip(*(theirs.get(key, (None, None)) for _, theirs in ranks))
        if len(set(kinds)) == 1 < len(set(values)):
            apart.append(key)
    replica.copy_from_first((tensors[key] for key in apart), source)
    if any(key.startswith("parameter ") for key in apart):
        replica.edits.forget()  # Or only some ranks would take the copy for a script's edit.
        replica.share_boosts(source)
