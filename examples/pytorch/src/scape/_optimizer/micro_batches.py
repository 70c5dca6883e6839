# SPDX-License-Identifier: Apache-2.0
"""Implements micro_batches(), which gives each rank its part of a step's micro-batches."""

import math
import operator
import weakref
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed as dist

from .._comm.topology import Ranks, ranks_of
from .._model.parallel import is_distributed, split_ranks
from .._model.parameters import local
from .._step.division import Shares, divide
from .._step.gradient_queue import get_gradient
from .._step.stopwatch import Mark
from .._watch import loss_scale
from .fetch_ahead import PassCounter, gradient_versions
from .later_passes import LaterPasses
from .training import Training

NoSync = Callable[[], AbstractContextManager[None]]
Loop = Generator[int, None, None]

# This attribute marks a gradient that a step has used, until a backward pass adds to it.
_USED = "_scape_used"


class Teams(NamedTuple):
    """The ranks that run collectives in every micro-batch or step, and so get equally many.

    Attributes:
        width: the number of consecutive replicas in a team, such as those of a node.
        fsdp_rank, fsdp_size: this rank's place among the ranks of its replica that have other data.
        syncs_all: whether the model has a SyncBatchNorm.
    """

    width: int
    fsdp_rank: int
    fsdp_size: int
    syncs_all: bool


def _fsdp_group(training: Training) -> dist.ProcessGroup | None:
    """Returns the group over which FSDP2 shards the model, if it does."""
    model, meshes = training.rank_local.model, training.replica.parts.meshes
    sharded = [p.tensor for p in training.parameters if is_distributed(p.tensor)]
    if not (sharded and meshes):
        return None
    if model is None:
        raise ValueError(
            "scape: with DTensors, micro_batches() needs the optimizer's model=, to tell FSDP2's "
            "ranks, which get different micro-batches, from those of tensor parallelism"
        )
    if not any(base.__name__ == "FSDPModule" for m in model.modules() for base in type(m).__mro__):
        return None
    # FSDP2 shards over the first dimension of a parameter's mesh.
    firsts: Counter[Ranks] = Counter(ranks for t in sharded for ranks in split_ranks(t)[:1])
    return meshes.get(firsts.most_common(1)[0][0]) if firsts else None


def _expert_width(training: Training) -> int:
    """Returns over how many consecutive replicas the optimizers of `also_steps` are split."""
    places = {rank: i for i, rank in enumerate(ranks_of(training.replica.replicas.group))}
    width = 1
    for ranks in (r for other in training.followers for r in other.replica.parts.meshes):
        own = sorted(places[rank] for rank in ranks if rank in places)
        if own[0] % len(own) or own[-1] - own[0] >= len(own):
            raise ValueError(
                f"scape: an optimizer of also_steps is split over the ranks {list(ranks)}, which "
                "micro_batches() needs to be consecutive in process_group"
            )
        width = math.lcm(width, len(own))
    return width


def _teams_of(training: Training) -> Teams:
    fsdp, model = _fsdp_group(training), training.rank_local.model
    modules = () if model is None else model.modules()
    return Teams(
        width=math.lcm(training.node_size, _expert_width(training)),
        fsdp_rank=0 if fsdp is None else dist.get_rank(fsdp),
        fsdp_size=1 if fsdp is None else fsdp.size(),
        syncs_all=any(isinstance(m, torch.nn.SyncBatchNorm) for m in modules),
    )


def _checked_shares(shares: Iterable[float], replicas: int, width: int) -> list[float]:
    """Returns one share per team."""
    given = [float(share) for share in shares]
    if len(given) != replicas:
        raise ValueError(f"scape: shares has {len(given)} entries for {replicas} replicas")
    if not (all(0 <= share < math.inf for share in given) and any(given)):
        raise ValueError(f"scape: shares is {given}, expected numbers from 0 up, and not only 0")
    if any(share != given[i - i % width] for i, share in enumerate(given)):
        raise ValueError(
            f"scape: shares is {given}, but each {width} consecutive replicas are a node or share "
            "experts, and need equal ones"
        )
    return given[::width]


def _has_gradients(training: Training) -> bool:
    return training.replica.in_step or next(_gradients(training), None) is not None


def _gradients(training: Training) -> Iterator[torch.Tensor]:
    return (g for p in training.parameters if (g := get_gradient(p.tensor)) is not None)


def _unmark(tensor: torch.Tensor) -> None:
    if (gradient := get_gradient(tensor)) is not None:
        setattr(gradient, _USED, False)


def _progress(training: Training) -> list[int]:
    """Returns numbers that change with a backward pass. Under FSDP2 that may leave no gradient."""
    return [training.hooks.passes] if training.hooks else gradient_versions(training)


class MicroBatches:
    """Divides the steps of one optimizer."""

    def __init__(self, training: Training) -> None:
        self._training = training
        self._teams: tuple[object, Teams] | None = None  # with the model parts that they are for
        self._left = 0  # The number of this step's indices that the script has yet to take.
        self._has_zeroed = False  # Whether zero_grad() was called since the loop began.
        # The parameters whose gradients the script zeroes in place. They have the hook _unmark().
        self._hooked: set[torch.Tensor] = set()
        self._later: LaterPasses | None = None
        # These two are set if the script has asked for a second index before its first pass. The
        # second has the passes that had run when the iterator ended, and the iterator's marks.
        self._ahead: PassCounter | None = None
        self._at_end: tuple[int, list[Mark]] | None = None
        # A loop is open until it ends, or until the script drops its iterator, as `break` does.
        self._open: weakref.ref[Loop] | None = None

    def begin(self, count: int, shares: Iterable[float] | None, no_sync: NoSync) -> Iterator[int]:
        """Checks the arguments, tells the optimizers the division, and returns this rank's part."""
        training, replica = self._training, self._training.replica
        training.expect_no_leader("micro_batches()")
        if self._teams is None or self._teams[0] is not replica.parts:
            self._teams = replica.parts, _teams_of(training)
        teams = self._teams[1]
        division = self._divide(operator.index(count), shares, teams)
        has_begun = replica.shares.total or replica.in_step
        if has_begun and division != replica.shares and _has_gradients(training):
            raise RuntimeError(
                "scape: this step already has gradients of another division; call micro_batches() "
                "once per step, before the first backward pass"
            )
        if not has_begun and self._has_earlier_pass():
            raise RuntimeError(
                "scape: this step already has gradients, which would be scaled like a micro-batch; "
                "run every backward pass inside the loop over micro_batches(), or call zero_grad()"
            )
        self._close_loop()
        self._end_counting()
        self._later = None
        for each in training, *training.followers:
            for second in each.replica.second:
                second.rescale_to(division.divisor)
            each.replica.set_shares(division)
        own = division.counts[replica.replicas.rank]
        if own == 0:  # A GradScaler cannot step until it has scaled something.
            for scaler in loss_scale.scalers:
                scaler.scale(torch.zeros((), device=training.device))
        first = sum(division.counts[: replica.replicas.rank]) * teams.fsdp_size
        first, self._left = first + teams.fsdp_rank * own, own
        loop = self._loop(division, range(first, first + own), no_sync)
        self._open = weakref.ref(loop)
        return loop

    def note_zeroed(self) -> None:
        """Call it after the optimizer's zero_grad()."""
        self._has_zeroed = True
        if self._ahead is not None:
            self._ahead.note_zeroed()
            if self._ahead.count and self._ahead.on_last is not None:
                self._ahead.on_last()
        if self._later is not None:
            self._later.note_discarded()

    @property
    def is_last_pass(self) -> bool:
        """Whether no further micro-batch follows the one that the script is computing."""
        ahead = self._ahead
        return self._left == 0 if ahead is None else ahead.count >= ahead.passes - 1

    def before_step(self) -> None:
        """Raises or warns unless the step's backward passes are those of its division."""
        was_open = self._close_loop()
        self._check_count()
        for gradient in filter(torch.is_tensor, map(get_gradient, self._hooked)):
            setattr(gradient, _USED, True)
        if self._later is not None:
            if was_open and self._has_zeroed and _has_gradients(self._training):
                self._later.note_gradient()  # The gradients may be those of an ordinary batch.
            self._later.check()
            self._later = None
        if self._left and self._training.replica.shares.total:
            self._training.replica.audit.warn(
                "step() came before the end of the loop over micro_batches(), so the step lacks "
                "micro-batches, and its gradient is too small"
            )
        elif was_open and self._training.replica.shares.total:
            self._training.replica.audit.warn(
                "step() came before the iterator of micro_batches() had ended, so this rank's "
                "speed is not measured, and all backward passes count as its micro-batches; loop "
                "over micro_batches() directly"
            )

    def _has_earlier_pass(self) -> bool:
        """Whether a backward pass has left gradients since the last step. It waits for the device
        only for gradients that may have been added to."""
        for tensor in (p.tensor for p in self._training.parameters):
            if (gradient := get_gradient(tensor)) is None or getattr(gradient, _USED, False):
                continue
            if local(gradient).to_dense().any():
                return True
            if tensor not in self._hooked and tensor.requires_grad:
                self._hooked.add(tensor)
                tensor.register_post_accumulate_grad_hook(_unmark)
        return False

    def _close_loop(self) -> bool:
        """Ends a loop whose iterator the script has kept, and its no_sync(). Returns whether there
        was one."""
        loop, self._open = None if self._open is None else self._open(), None
        if loop is not None:
            loop.close()
        return loop is not None

    def _divide(self, count: int, shares: Iterable[float] | None, teams: Teams) -> Shares:
        replica = self._training.replica
        replicas, team_size = replica.replicas.size, teams.width * teams.fsdp_size
        if count < 1:
            raise ValueError(f"scape: the number of micro-batches is {count}, expected 1 or more")
        if count % team_size:
            raise ValueError(
                f"scape: the number of micro-batches is {count}, expected a multiple of "
                f"{team_size}, since the ranks of a node or an FSDP2 group get equally many"
            )
        if shares is not None:
            counts = divide(count // team_size, _checked_shares(shares, replicas, teams.width))
        elif teams.syncs_all and replicas > teams.width:
            raise ValueError(
                "scape: SyncBatchNorm makes its ranks wait for each other in every micro-batch, so "
                "they cannot be divided by speed; pass shares that are equal within its group"
            )
        else:
            counts = replica.pace.counts(count // team_size, replicas, teams.width)
        by_replica = tuple(n for n in counts for _ in range(teams.width))
        return Shares(by_replica, count / (replicas * teams.fsdp_size), count)

    def _loop(self, division: Shares, indices: range, no_sync: NoSync) -> Loop:
        self._has_zeroed, is_whole = False, False
        try:
            yield from self._timed(indices, no_sync)
            is_whole = True
        finally:  # The script may also break out of the loop.
            self._open, ahead = None, self._ahead
            if ahead is None or not is_whole or ahead.count >= ahead.passes:
                self._watch_later_passes(division)
            elif ahead.count:
                ahead.on_last = partial(self._watch_later_passes, division)
            # A script that has made a list of the indices may run any passes for them.

    def _watch_later_passes(self, division: Shares) -> None:
        training = self._training
        self._end_counting()
        if training.replica.shares is division:
            self._later = LaterPasses(training)
            if self._has_zeroed and not _has_gradients(training):
                self._later.note_discarded()

    def _check_count(self) -> None:
        replica, ahead = self._training.replica, self._ahead
        before_end = self._at_end[0] if self._at_end else 0
        self._end_counting()
        if ahead is None or replica.repeats or replica.interrupted or not replica.shares.total:
            return
        if ahead.count != ahead.passes and (ahead.count > before_end or not ahead.count):
            replica.audit.warn(
                f"the script has taken {ahead.passes} indices of micro_batches() ahead, and then "
                f"run {ahead.count} backward passes. All count as its micro-batches; to have them "
                "checked and timed, run one pass per index",
                "passes ahead",
            )

    def _end_counting(self) -> None:
        ahead, at_end, self._ahead, self._at_end = self._ahead, self._at_end, None, None
        if ahead is None:
            return
        ahead.close()
        if at_end is None or not ahead.count:
            return
        stopwatch = self._training.replica.pace.stopwatch
        if ahead.count == at_end[0]:  # The first micro-batch just left no gradient.
            stopwatch.note_step(at_end[1])
        elif ahead.count == ahead.passes:
            stopwatch.note_step(ahead.marks)

    def _marker(self) -> Callable[[bool], Mark]:
        """Returns a function that marks the end of a pass, and is told whether that is the last."""
        replica = self._training.replica
        worker = replica.queue and replica.queue.worker
        waited = worker.waited if worker else 0

        def mark(is_last: bool) -> Mark:
            nonlocal waited
            before, waited = waited, worker.waited if worker else 0
            # Only a pass that sends can be held up by other replicas.
            sends = is_last and not replica.delays()
            return replica.pace.stopwatch.mark(waited - before if sends else 0)

        return mark

    def _timed(self, indices: range, no_sync: NoSync) -> Iterator[int]:
        training, mark, before = self._training, self._marker(), _progress(self._training)
        marks = [mark(False)]
        for i in indices:
            is_last = i == indices[-1]
            self._left = indices[-1] - i
            with nullcontext() if is_last else no_sync():
                yield i
            marks.append(mark(is_last))
            if i == indices[0] and not self._has_zeroed and _progress(training) == before:
                passes, own_mark = len(indices), self._marker()
                self._ahead = PassCounter(training, passes, no_sync(), marks[0], own_mark)
        if self._ahead is not None:
            self._at_end = self._ahead.count, marks
        elif not indices or _has_gradients(training):
            training.replica.pace.stopwatch.note_step(marks)
