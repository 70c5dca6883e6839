# SPDX-License-Identifier: Apache-2.0
"""Collects gradients one at a time, and hands them in batches to engines that send in buckets."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

import torch

from .._comm.communicator import Communicator, PeerError, explain_errors
from .._comm.grouped import Grouping
from .._comm.private_groups import PrivateGroups
from .._comm.transport import HOST
from .._engine.parameter_set import ParameterSet
from .._model.groups import Settings
from .._model.parameters import Parameter
from .._model.tensor_table import checksum
from .._torch import internals
from .._watch.agreement import StepAgreement
from .delay import Delay
from .worker import OUT_OF_MEMORY, Job, Worker, expect_no_capture, worker_beside

# A callback that sees each batch of gradients, keyed by parameter index, before the worker adds it
# to the residual.
Observer = Callable[[Sequence[Parameter], dict[int, torch.Tensor]], None]

CANNOT_DROP = (
    "With overlap_backward, gradients are in the error-feedback residual once their backward pass "
    "has run, and cannot be dropped. Call step(), which skips a batch that is not finite, or leave "
    "overlap_backward off"
)

# A batch of gradients is submitted when a bucket is complete, the backward pass ends, or it reaches
# BATCH_BYTES. To save launches, a GPU's limit is at least BATCH_FRACTION of all gradients.
BATCH_BYTES, BATCH_FRACTION = 1 << 19, 1 / 32

# These accessors bypass the wrapper that torch_guards installs on `Tensor.grad`.
get_gradient, _set_grad = internals.UNPATCHED_GRAD.__get__, internals.UNPATCHED_GRAD.__set__


def free_gradient(tensor: torch.Tensor) -> None:
    """Sets `grad` to None without torch_guards refusing that."""
    _set_grad(tensor, None)


class GradientQueue:
    """Passes gradients to the C++ optimizers (engines) in batches, as they become ready. A step
    calls begin(), add() and close() as needed, finish(), the engines' own step, and select().

    Methods take parameters by their place in `parameters`, which is in forward order. The engines
    learn that a parameter is closed only once all later ones are. So all ranks start the same
    collectives in the same order, whatever order their gradients arrive in.

    Attributes:
        in_step: true from begin() until the engines take over.
        closed: per parameter, whether this step takes no more gradients for it.
        places: maps id(tensor) to the index of each parameter in `param_groups`. Tied parameters
            are left to finish(), because the trainer has yet to sum their gradients.
        count: the number of gradients taken over all steps.
        failure: the error message, once a failure prevents further gradients.
    """

    def __init__(
        self,
        parameter_sets: list[ParameterSet],
        parameters: list[Parameter],
        groups: PrivateGroups | None,
        delay: Delay | None,
    ) -> None:
        """If it gets process `groups` of its own, the queue works concurrently with the backward
        pass and frees the gradients."""
        self._parameter_sets, self.parameters, self._groups = parameter_sets, parameters, groups
        self._device, self._delay = parameter_sets[0].table.device, delay
        # The groups on which a step that is abandoned may leave collectives unmatched.
        self._in_use = [] if groups is None else [groups]
        if groups is not None and delay is not None:
            self._in_use.append(delay.groups.replicas)
        self._has_nodes = parameter_sets[0].node is not None
        self._comm = Communicator(parameter_sets[0].comm.group, self._device)
        # Through the host, a job blocks only for the mask, so the stream needs no thread.
        node, between = parameter_sets[0].node, self._comm
        blocks = (between.nccl and between.checks_waits) or bool(node and node.checks_waits)
        how = self._device, False, blocks
        self.worker = Worker() if groups is None else worker_beside(*how)
        self._grouping = Grouping(parameter_sets[0].comm.group, self._device)
        for comm in self._comm, *(parameter_set.comm for parameter_set in parameter_sets):
            comm.grouping, comm.journal = self._grouping, None if groups is None else groups.journal
        slots = {
            p: (parameter_set, i)
            for parameter_set in parameter_sets
            for i, p in enumerate(parameter_set.parameters)
        }
        self._slots = [slots[p] for p in parameters]
        packed, on_gpu = [b.table.packed[i] for b, i in self._slots], self._device.type == "cuda"
        index = self._device.index if on_gpu else -1
        self._plain = [(t.dtype if t.is_contiguous() else None, t.nbytes, index) for t in packed]
        total = sum(t.nbytes for t in packed)
        self._batch_limit = max(BATCH_BYTES, total * BATCH_FRACTION if on_gpu else 0)
        self.observers: list[Observer] = []
        self.in_step, self.count = False, 0
        self.closed: list[bool] = []
        self._turn = -1  # The highest index of a parameter that still accepts gradients.
        self._unsent: list[int] = []  # The entries of `_firsts` whose buckets are not yet sent.
        self.places: dict[int, int] = {}
        self.failure: str | None = None
        self._audited: list[torch.Tensor] = []
        self._batch: dict[int, torch.Tensor] = {}
        self._batch_bytes = 0
        # The index of each bucket's first parameter. Closing it starts the bucket's collective.
        self._firsts: list[int] | None = None
        # Sets of tensor ids. `_used` have a gradient in this step. `_had` would still have an
        # earlier `grad` under torch.optim, and for `_zeroed` that `grad` would hold zeros.
        self._used, self._had, self._zeroed = set[int](), set[int](), set[int]()

    def begin(
        self,
        settings: Sequence[Settings],
        max_norm: float,
        scale: torch.Tensor | None,
        overflow: torch.Tensor | None,
        audit: bool,
        delayed: bool = False,
    ) -> None:
        """Begins a step. ParameterSet.begin() describes `scale` and `overflow`. With `audit`,
        finish() returns the gradients or their checksums."""
        self.expect_usable()
        for groups in self._in_use:
            groups.begin_step()
        self._follow_densities(settings)
        scale = None if scale is None else scale.to(self._device, copy=True).reshape(1)
        self.worker.submit(partial(self._begin, max_norm, scale, overflow))
        self.worker.share(scale, overflow)
        self._sends_early = self._has_nodes or not delayed
        self._settings, self._audit = settings, audit
        self._audited = []
        # The gradients will be freed before the audit, so keep their checksums.
        if audit and self._groups is not None:
            self._audited = [torch.zeros(len(self._slots), dtype=torch.int64, device=self._device)]
        self.worker.share(*self._audited)
        every = enumerate(self.parameters)
        self.places = {id(p.tensor): k for k, p in every if p.listed and p.tied is None}
        # `_added` holds the indices of the gradients that were submitted to the worker.
        self._used, self._added = set(), set[int]()
        if self._firsts is None:
            firsts = {
                (parameter_set, i)
                for parameter_set in self._parameter_sets
                for i in parameter_set.firsts()
            }
            self._firsts = [k for k, slot in enumerate(self._slots) if slot in firsts]
        self.closed, self._turn = [False] * len(self.parameters), len(self.parameters) - 1
        self._unsent, self.in_step = list(self._firsts), True

    def add(self, k: int, last: bool) -> None:
        """Takes the gradient of parameter `k`; `last` says that no more follow in this step. If the
        gradient is in a trainer's own buffer, that buffer must not change until step()."""
        parameter_set, i = self._slots[k]
        gradient, tensor = parameter_set.table.gradient(i), self.parameters[k].tensor
        free_gradient(tensor)
        self._add(k, id(tensor), gradient, gradient.nbytes, last)

    def add_fresh(self, k: int, tensor: torch.Tensor, gradient: torch.Tensor, last: bool) -> None:
        """A fast path of add() for a gradient that autograd has just made and no other hook has
        seen. Without it, models with many small tensors would be CPU-bound in the hooks."""
        dtype, size, device = self._plain[k]
        if (
            type(gradient) is torch.Tensor
            and gradient.dtype is dtype
            and not (gradient.is_sparse or gradient.requires_grad or gradient.storage_offset())
            and gradient.nbytes == size
            and gradient.get_device() == device
            and gradient.is_contiguous()
            and gradient.data_ptr()
        ):
            _set_grad(tensor, None)
            self._add(k, id(tensor), gradient, size, last)
        else:
            self.add(k, last)

    def close(self, places: Iterable[int]) -> None:
        closed, turn = self.closed, self._turn
        for k in places:
            closed[k] = True
        while turn >= 0 and closed[turn]:
            turn -= 1
        self._turn = turn
        if self._unsent and self._unsent[-1] > turn:
            self._submit()

    def end_backward(self) -> None:
        self._submit()
        self.worker.end_backward()

    # In the next three methods, `key` is the id() of a parameter's tensor.

    def has_taken(self, key: int) -> bool:
        """Returns whether the current step has taken a gradient of this parameter."""
        return self.in_step and key in self._used

    def has_part_of(self, key: int) -> bool:
        """Returns whether the step has taken a gradient of this parameter and accepts more."""
        return self.has_taken(key) and key in self.places and not self.closed[self.places[key]]

    def clear(self, key: int, to_none: bool, call: str) -> None:
        """Notes that `call` sets a gradient to None or zeros. Raises RuntimeError, and changes
        nothing, if the step has taken that gradient."""
        if self.has_taken(key) and self.failure is None and not self.is_abandoned():
            self.note_failed_pass()
            raise RuntimeError(
                f"scape: {call} came between a backward pass and step(). {CANNOT_DROP}"
            )
        if to_none:
            self._had.discard(key)
            self._zeroed.discard(key)
        elif key in self._had:
            self._zeroed.add(key)

    def note_failed_pass(self) -> None:
        """Lets a new optimizer take over, in case the script never ends the step that has begun. If
        it does call step(), the gradients so far count, as with torch.optim."""
        if self.in_step:
            self._set_in_doubt(True)

    def abandon(self, cause: str) -> None:
        """Aborts the current step for good, so that its gradients never reach the weights. Frees
        the gradients that are still in `grad`, so that the next optimizer does not use them."""
        if self.in_step and self._groups is not None and not self.is_abandoned():
            for groups in self._in_use:
                groups.abandoned_because = cause
            for p in self.parameters:
                free_gradient(p.tensor)

    def stop(self) -> None:
        """Ends the worker, and drops the gradients that the engines do not have yet."""
        self.worker.stop()
        self.in_step, self._batch, self._audited = False, {}, []

    @property
    def runs_beside_model(self) -> bool:
        return self._groups is not None

    def is_abandoned(self) -> bool:
        return self._groups is not None and self._groups.abandoned_because is not None

    def expect_usable(self) -> None:
        """Raises RuntimeError after abandon(), and while a CUDA graph is being captured."""
        if self._groups is not None and (cause := self._groups.abandoned_because) is not None:
            raise RuntimeError(
                f"scape: {cause}. With overlap_backward, a step that has begun cannot be dropped. "
                "No weight has changed; to go on, make a new optimizer and scheduler on all ranks, "
                "and load the last checkpoint"
            )
        if self.failure is not None:
            raise PeerError(self.failure)
        expect_no_capture(self._device)

    def finish(self) -> tuple[list[bool], list[torch.Tensor]]:
        """Adds the gradients still in `grad`, and waits for the worker. Returns which parameters
        had a gradient, set by set, and the tensors to audit."""
        for p, closed in zip(self.parameters, self.closed):
            if closed and p.listed and p.tensor.grad is not None:
                raise RuntimeError(
                    f"scape: parameter '{p.name}' got a gradient after its own was sent. With "
                    "overlap_backward, remove DistributedDataParallel, and set gradients before "
                    "the backward pass or run that under opt.no_sync()"
                )
        if self._turn >= 0:
            self._add_remaining()
        self.worker.wait()
        # Collectives of two process groups must not run at the same time.
        if self._has_nodes or self._comm.nccl:
            self.wait_for_densities()
        self._set_in_doubt(False)
        had = self._had = self._used | self._zeroed
        self._zeroed = set()
        used = [
            p.listed and id(p.tensor) in had for b in self._parameter_sets for p in b.parameters
        ]
        audited, self._audited, self._audit = self._audited, [], False
        return used, audited

    def wait_for_densities(self) -> None:
        """Waits for the all-reduce that begin() started to compare the ranks' densities."""
        self._comm.wait()

    def select(self, wait_for_masks: bool) -> None:
        """Starts the top-k and the all-gather of the next masks."""
        self.worker.submit(partial(self._select, wait_for_masks))
        if wait_for_masks:
            self.worker.wait()

    def send_delayed(self) -> Job:
        """Starts sending a delayed step's gradients, in place of select(). Returns a function that
        waits for this job, which the step's background work must call first."""
        self.worker.submit(self._send_delayed)
        return self.worker.mark()

    def end_step(self) -> None:
        """Call it once the step's last collective has started."""
        for groups in self._in_use:
            groups.end_step()

    def _set_in_doubt(self, in_doubt: bool) -> None:
        for groups in self._in_use:
            groups.in_doubt = in_doubt

    def _add(self, k: int, key: int, gradient: torch.Tensor, size: int, last: bool) -> None:
        if k in self._batch:
            self._submit()
        self._batch[k] = gradient
        self._batch_bytes += size
        self.worker.note_producer()
        self._used.add(key)
        self.count += 1
        if last:
            self.closed[k] = True
            if k == self._turn:
                self.close(())
        if self._batch_bytes >= self._batch_limit:
            self._submit()

    def _submit(self) -> None:
        batch, self._batch, self._batch_bytes = self._batch, {}, 0
        firsts = []
        while self._unsent and self._unsent[-1] > self._turn:
            firsts.append(self._unsent.pop())
        firsts = firsts if self._sends_early else []  # A delayed step sends them in step().
        is_repeated = self._added.issuperset(batch)
        self._added.update(batch)
        try:
            if self._has_nodes:
                self._run_in_node(batch, firsts, is_repeated)
            elif batch or firsts:
                self.worker.submit(partial(self._add_batch, batch, firsts), [*batch.values()])
        except torch.cuda.OutOfMemoryError:
            self.failure = OUT_OF_MEMORY
            raise
        except PeerError as error:
            self.failure = str(error)
            raise

    def _run_in_node(
        self, batch: dict[int, torch.Tensor], firsts: list[int], is_repeated: bool
    ) -> None:
        """The node's reduce-scatters wait for its other ranks, and gradients that queue behind them
        stay in memory. Those of a later micro-batch need not, since their sums exist already. A
        first gradient's sums may get the memory that an earlier reduce-scatter still reads."""
        if batch:
            submit = self.worker.overtake if is_repeated else self.worker.submit
            submit(partial(self._add_batch, batch, []), [*batch.values()])
        if firsts:
            self.worker.submit_waiting(partial(self._add_batch, {}, firsts))

    def _add_remaining(self) -> None:
        found = {
            p: gradient
            for parameter_set in self._parameter_sets
            for p, gradient, has in zip(parameter_set.parameters, *parameter_set.table.gradients())
            if has
        }
        for k in range(self._turn, -1, -1):
            if self.closed[k] or (gradient := found.pop(self.parameters[k], None)) is None:
                self.close((k,))
                continue
            tensor = self.parameters[k].tensor
            self._add(k, id(tensor), gradient, gradient.nbytes, last=True)
            if self._groups is not None:
                free_gradient(tensor)

    def _follow_densities(self, settings: Sequence[Settings]) -> None:
        """Applies changed densities, but only if all ranks agree, since they set message sizes."""
        changed = [b for b in self._parameter_sets if b.has_other_densities(settings)]
        on_host = self._delay is not None and self._comm.shares_messages
        agreement = StepAgreement([], [], (0, 0, 0), settings, HOST if on_host else self._device)
        if self._delay is None:
            comm = self._comm
            self.worker.submit(partial(self._compare, agreement), [agreement.message])
        elif on_host:
            # If rank 0 has not changed, a rank that has sees the difference from that rank alone.
            comm = self._delay.start_through_first(agreement.message, is_needed=bool(changed))
        else:
            comm = self._delay.start_maximum(agreement.message)
        if changed:
            self.worker.wait()
            if self._delay is not None:
                self._delay.worker.wait()
            comm.wait()
            if agreement.densities_agree():
                for parameter_set in changed:
                    parameter_set.engine.set_spans(parameter_set.spans(settings))

    # The following methods run on the worker.

    def _compare(self, agreement: StepAgreement) -> None:
        self._parameter_sets[0].comm.received = self._comm.bytes_of_maximum(agreement.message)
        for parameter_set in self._parameter_sets[1:]:
            parameter_set.comm.received = 0
        with explain_errors():
            self._comm.any_rank(agreement.message)

    def _begin(
        self, max_norm: float, scale: torch.Tensor | None, overflow: torch.Tensor | None
    ) -> None:
        for parameter_set in self._parameter_sets:
            parameter_set.begin(max_norm, scale, overflow)

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def _add_batch(self, batch: dict[int, torch.Tensor], firsts: list[int]) -> None:
        """Adds gradients to the residual, then sends the buckets that begin at `firsts`."""
        for observer in self.observers if batch else ():
            observer(self.parameters, batch)
        if self._audit and self._groups is None:
            self._audited += batch.values()
        elif self._audit:
            for k, gradient in batch.items():
                self._audited[0][k] = checksum(gradient)
        if any(group.maximize for group in self._settings):
            negated = [k for k in batch if self._settings[self.parameters[k].group].maximize]
            values = internals.foreach_neg([batch[k] for k in negated]) if negated else ()
            batch = {**batch, **dict(zip(negated, values))}
        by_set: dict[ParameterSet, dict[int, torch.Tensor]] = {}
        # With a single set, its parameter indices are the same as the queue's.
        if len(self._parameter_sets) == 1:
            by_set[self._parameter_sets[0]] = batch
        else:
            for k, gradient in batch.items():
                parameter_set, i = self._slots[k]
                by_set.setdefault(parameter_set, {})[i] = gradient
        # Do not coalesce under hierarchical sync: collectives within the node alternate with those
        # of the buckets, and all ranks must issue them in the same order.
        with explain_errors(), self._grouping.together(unless=self._has_nodes):
            for parameter_set, gradients in by_set.items():
                parameter_set.engine.add_gradients(gradients)
            for parameter_set, i in map(self._slots.__getitem__, firsts):
                parameter_set.engine.core.complete_from(i, parameter_set.engine.stream())

    def _select(self, wait_for_masks: bool) -> None:
        with explain_errors():
            with self._grouping.together():
                for parameter_set in self._parameter_sets:
                    parameter_set.select()
            for parameter_set in self._parameter_sets if wait_for_masks else ():
                parameter_set.engine.core.wait_for_masks(parameter_set.engine.stream())
        self.end_step()

    def _send_delayed(self) -> None:
        with explain_errors(), self._grouping.together():
            for parameter_set in self._parameter_sets:
                parameter_set.engine.core.send_delayed(parameter_set.engine.stream())
