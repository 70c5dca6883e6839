# SPDX-License-Identifier: Apache-2.0
"""Takes each gradient from the backward pass when it is ready, for `overlap_backward`."""

import functools
import weakref
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from .._comm.communicator import PeerError
from .._model.parallel import is_distributed
from .._model.parameters import Parameter
from .._torch import internals
from .._torch.internals import current_graph_task, hooks_of
from .._watch import loss_scale, reentrant, torch_guards
from .gradient_queue import GradientQueue, free_gradient, get_gradient


class BackwardHooks:
    """The autograd hooks that move one optimizer's gradients into its GradientQueue. They are
    removed when the optimizer is deleted.

    Reentrant checkpointing and FSDP2 can give a parameter several gradients in one backward pass. A
    gradient is therefore treated as final only if no earlier pass gave that parameter more than
    one, and some earlier pass had the same number of reentrant nodes as this pass. Otherwise the
    gradient is sent at the end of the pass. This choice affects the overlap, but not the results.

    Attributes:
        accumulating: the number of nested no_sync() contexts that are active.
        displaced: whether a newer optimizer has some of the parameters.
        passes: the number of backward passes that have started, whichever tensors they reached.
        late_pass: if set, the error for a pass after the step's last one.
    """

    def __init__(
        self,
        queue_for: Callable[[torch.Tensor], GradientQueue | None],
        defers: Callable[[PeerError], bool],
        may_send: Callable[[], bool],
        after_pass: Callable[[], None],
    ) -> None:
        """The callbacks are bound methods, and are held weakly.

        `queue_for` returns the queue for a parameter's gradient and begins a step if necessary, or
        returns None to decline the gradient. `defers` is told about a PeerError, and returns True
        if step() will raise it, so that the backward pass should not. `may_send` is called
        before a pass sends gradients, and returns False to drop them. `after_pass` may raise.
        """
        self._queue_for = weakref.WeakMethod(queue_for)
        self._defers = weakref.WeakMethod(defers)
        self._may_send = weakref.WeakMethod(may_send)
        self._after_pass = weakref.WeakMethod(after_pass)
        self.accumulating, self.displaced, self.passes = 0, False, 0
        self.late_pass: str | None = None
        self._queue: GradientQueue | None = None
        # Tensors are keyed by id(), which is faster than hashing them.
        self._hooked: dict[int, tuple[torch.Tensor, RemovableHandle]] = {}
        # The following attributes record what earlier backward passes did.
        self._most: dict[int, int] = {}  # the most gradients that a tensor got in one pass
        self._absent: set[int] = set()  # tensors that got no gradient in some pass
        # The result of reentrant.suspects() for each earlier pass.
        self._graphs: set[frozenset[tuple[str, int]]] = set()
        self._reentrant = False  # whether some pass ran a nested one
        # The state of the current pass.
        self._counts: dict[int, int] = {}
        self._pending: Counter[str] = Counter()
        self._sends_early = False
        self._tasks: set[int] = set()
        self._on_nodes: list[RemovableHandle] = []
        weakref.finalize(self, _remove, self._hooked)
        torch_guards.consumers.add(self)
        torch_guards.install()
        reentrant.watch_functions()

    def watch(self, queue: GradientQueue) -> None:
        """Hooks the parameters whose gradients autograd accumulates, unless they have a hook."""
        self._queue = queue
        for p in queue.parameters:
            tensor = p.tensor
            if id(tensor) in self._hooked or p.gradient_name != "grad":
                continue
            if p.listed:
                torch_guards.consumer_of.pop(id(tensor), None)
                hook = functools.partial(_on_gradient, weakref.ref(self))
                # A frozen parameter gets its hook too, for the first pass after it is unfrozen.
                requires_grad = tensor.requires_grad
                handle = tensor.requires_grad_().register_post_accumulate_grad_hook(hook)
                self._hooked[id(tensor)] = tensor.requires_grad_(requires_grad), handle
                torch_guards.consumer_of[id(tensor)] = self
                torch_guards.watch_grad(type(tensor))

    def end_passes(self) -> None:
        """Resets the per-pass state before a step. A backward pass that is still open must have
        failed without torch_guards noticing, so it is recorded as failed."""
        if self._tasks and self._queue is not None and current_graph_task() < 0:
            self._queue.note_failed_pass()
        self._forget_pass()

    def displace(self) -> None:
        self.displaced = True
        if self._queue is not None:
            self._queue.abandon("a newer optimizer has parameters of this one")
        self.remove()

    def remove(self) -> None:
        """Removes the hooks, so that gradients stay in `grad` again."""
        self._forget_pass()
        for key in self._hooked:
            torch_guards.consumer_of.pop(key, None)
        _remove(self._hooked)

    # The following methods implement torch_guards.GradientConsumer.

    def is_in_step(self, key: int) -> bool:
        """Whether the tensor is a parameter of a step that has begun."""
        return self._queue is not None and self._queue.in_step and key in self._queue.places

    def has_taken(self, key: int) -> bool:
        return self._queue is not None and self._queue.has_taken(key)

    def on_cleared(self, key: int, to_none: bool, call: str) -> None:
        if self._tasks and current_graph_task() < 0:
            self.end_passes()
        if self._queue is not None:
            self._queue.clear(key, to_none, call)

    def register_before_own(self, key: int, register: Callable[[], Any]) -> Any:
        """Calls `register` to add a script's gradient hook, and moves scape's hook after it. The
        script's hooks thus see the gradient first, as they do under DistributedDataParallel."""
        if self._queue is not None and self._queue.has_part_of(key):
            raise RuntimeError(
                "scape: with overlap_backward, this hook would not see the micro-batches that have "
                "run; register it before the step's first backward pass"
            )
        handle, (tensor, own) = register(), self._hooked[key]
        _, hooks = hooks_of(tensor)
        hooks[own.id] = hooks.pop(own.id)  # autograd ignores the order of move_to_end()
        return handle

    def gradients_taken(self) -> int:
        return 0 if self._queue is None else self._queue.count

    def on_started_pass(self) -> None:
        self.passes += 1

    def on_finished_pass(self) -> None:
        if self._tasks:
            self._end_pass()
        if after_pass := self._after_pass():
            after_pass()

    def on_failed_pass(self) -> None:
        if self._queue is not None:
            self._queue.note_failed_pass()
        if current_graph_task() < 0:
            self._forget_pass()

    # The following methods run during the backward pass.

    def _take(self, tensor: torch.Tensor, gradient: torch.Tensor) -> None:
        queue, key = self._queue, id(tensor)
        # These hooks run before and after autograd accumulates into `grad`.
        hooks_before, hooks_after = hooks_of(tensor)
        # If the script has hooks too, they expect the accumulated gradient to stay in `grad`.
        keeps = len(hooks_after) > 1
        if keeps and self.accumulating and not self.has_taken(key):
            return
        if queue is None or not queue.in_step:
            if (queue_for := self._queue_for()) is None or (queue := queue_for(tensor)) is None:
                return
            self._queue = queue
        if (k := queue.places.get(key)) is None:
            return
        if queue.closed[k] or not self._counts:
            self._expect_acceptable(queue, k)
            may_send = None if self.accumulating else self._may_send()
            if may_send and not may_send():
                free_gradient(tensor)
                return
            self._begin_pass(queue)
        if current_graph_task() not in self._tasks:
            self._await_end()
        self._counts[key] = self._counts.get(key, 0) + 1
        last = not self.accumulating and self._sends_early and self._most.get(key) == 1
        if not (keeps or hooks_before):
            queue.add_fresh(k, tensor, gradient, last)
        elif last or not keeps:
            queue.add(k, last)

    def _expect_acceptable(self, queue: GradientQueue, k: int) -> None:
        p = queue.parameters[k]
        try:
            queue.expect_usable()
            if queue.closed[k]:
                raise RuntimeError(self._too_late(p))
            if loss_scale.is_scaled():
                raise RuntimeError(
                    "scape: with overlap_backward, GradScaler must scale all backward passes of a "
                    "step or none"
                )
        except RuntimeError:
            free_gradient(p.tensor)
            raise

    def _too_late(self, p: Parameter) -> str:
        if self._counts:
            return (
                f"scape: parameter '{p.name}' got more gradients in this backward pass than in "
                "earlier ones with the same number of reentrant checkpoints, after its own was "
                "sent; checkpoint with use_reentrant=False, or run all passes under opt.no_sync()"
            )
        return self.late_pass or (
            f"scape: a second backward pass reached parameter '{p.name}' before step(). Run all "
            "passes of a step but the last under opt.no_sync(), or leave overlap_backward off. "
            "Delete this optimizer if another has taken its place"
        )

    def _begin_pass(self, queue: GradientQueue) -> None:
        self._pending = reentrant.pending()
        self._sends_early = reentrant.suspects(self._pending) in self._graphs
        if not self.accumulating:
            # Close the parameters that get no gradient, or they would block all earlier buckets.
            queue.close([k for k, p in enumerate(queue.parameters) if self._gets_none(p)])

    def _gets_none(self, p: Parameter) -> bool:
        tensor = p.tensor
        if not p.listed or (not tensor.requires_grad and tensor.grad is None):
            return True
        if id(tensor) not in self._absent or tensor.grad is not None:
            return False
        if self._reentrant or self._pending or is_distributed(tensor):
            return False  # The current autograd graph does not show whether a gradient will come.
        if current_graph_task() < 0:
            return False
        with torch.enable_grad():
            node = torch.autograd.graph.get_gradient_edge(tensor).node
        return not internals.will_execute_node(node)

    def _await_end(self, *_: object) -> None:
        task = current_graph_task()
        if task not in self._tasks and task >= 0:
            self._tasks.add(task)
            internals.queue_final_callback(self._end_task)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _end_task(self) -> None:
        if (outer := internals.current_node()) is None:
            reentrant.end_pass()
            self._end_pass()
            return
        self._reentrant = True
        reentrant.note_reentry(outer)
        following = (node for node, _ in outer.next_functions if node is not None)
        self._on_nodes += [node.register_prehook(self._await_end) for node in following]

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @torch.no_grad()  # type: ignore[untyped-decorator]
    def _end_pass(self) -> None:
        queue, counts = self._queue, self._counts
        self._forget_pass()
        if queue is None or not queue.in_step:
            return
        self._graphs.add(reentrant.suspects(self._pending))
        if len(counts) < len(queue.places):
            self._absent.update(queue.places.keys() - counts.keys())
        for key, count in () if counts == self._most else counts.items():
            self._most[key] = max(self._most.get(key, 0), count)
        try:
            if not (self.accumulating or all(queue.closed)):
                self._close_all(queue)
            queue.end_backward()
        except PeerError as error:
            if not self._is_deferred(error):
                raise

    def _is_deferred(self, error: PeerError) -> bool:
        defers = self._defers()
        return defers is not None and defers(error)

    def _close_all(self, queue: GradientQueue) -> None:
        for k in reversed(queue.places.values()):
            if not queue.closed[k] and queue.parameters[k].tensor.grad is not None:
                queue.add(k, last=False)
        queue.close([k for k, p in enumerate(queue.parameters) if p.tied is None])

    def _forget_pass(self) -> None:
        for handle in self._on_nodes:
            handle.remove()
        self._counts, self._tasks, self._on_nodes = {}, set(), []


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _on_gradient(hooks: weakref.ref[BackwardHooks], tensor: torch.Tensor) -> None:
    if (alive := hooks()) is None or (gradient := get_gradient(tensor)) is None:
        return
    try:
        if torch.is_grad_enabled():  # This happens under backward(create_graph=True).
            with torch.no_grad():
                alive._take(tensor, gradient)
        else:
            alive._take(tensor, gradient)
    except PeerError as error:
        if not alive._is_deferred(error):
            raise


def _remove(hooked: dict[int, tuple[torch.Tensor, RemovableHandle]]) -> None:
    while hooked:
        hooked.popitem()[1][1].remove()


def displace_others(own: BackwardHooks | None, tensors: Iterable[torch.Tensor]) -> None:
    """Removes the hooks of older optimizers of these parameters, which would otherwise take the
    gradients away from the new optimizer. `own` are the new optimizer's hooks."""
    for tensor in tensors:
        hooks = torch_guards.consumer_of.get(id(tensor))
        if isinstance(hooks, BackwardHooks) and hooks is not own:
            hooks.displace()
