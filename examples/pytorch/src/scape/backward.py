# SPDX-License-Identifier: Apache-2.0
"""Takes each gradient from the backward pass when it is ready, for `overlap_backward`."""

from __future__ import annotations

import functools
import weakref
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.autograd import Variable
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from . import loss_scale
from .feed import Feed
from .parallel import is_distributed
from .parameters import Parameter

Observer = Callable[[Parameter, torch.Tensor], None]

CANNOT_DROP = (
    "With overlap_backward, gradients are in the error-feedback residual once their backward pass "
    "has run, so a step cannot be dropped; step() skips one that is not finite"
)

_all: weakref.WeakSet[BackwardHooks] = weakref.WeakSet()


class BackwardHooks:
    """One optimizer's hooks, which end with it.

    Reentrant checkpointing and FSDP2 can give a parameter several gradients in one pass. So its
    gradient counts as the last only if earlier passes gave it one each; else the end of the pass
    closes it. Results do not depend on which it is.

    Attributes:
        accumulating: the depth of no_sync().
        observers: are shown each gradient before it is added.
        displaced: whether a newer optimizer has some of the parameters.
    """

    def __init__(
        self, feed_for: Callable[[torch.Tensor], Feed | None], observers: list[Observer]
    ) -> None:
        """The optimizer's method `feed_for` begins a step if necessary, or declines a gradient."""
        self._feed_for, self.observers = weakref.WeakMethod(feed_for), observers
        self.accumulating, self.displaced = 0, False
        self._feed: Feed | None = None  # during a step
        # Tensors are known by their ids, which are faster than their hashes.
        self._hooked: dict[int, tuple[torch.Tensor, RemovableHandle]] = {}
        self._most: dict[int, int] = {}  # gradients in one pass
        self._absent: set[int] = set()  # from some pass
        self._reentrant = False  # in some pass
        self._counts: Counter[int] = Counter()  # of this pass
        self._tasks: set[int] = set()
        self._on_nodes: list[RemovableHandle] = []
        weakref.finalize(self, _remove, self._hooked)
        _all.add(self)
        _guard_against_misuse()

    def watch(self, parameters: Iterable[Parameter]) -> None:
        for p in parameters:
            if p.listed and p.tensor.requires_grad and id(p.tensor) not in self._hooked:
                hook = functools.partial(_on_gradient, weakref.ref(self))
                handle = p.tensor.register_post_accumulate_grad_hook(hook)
                self._hooked[id(p.tensor)] = p.tensor, handle

    def end_step(self) -> None:
        self._forget_pass()
        self._feed = None

    def has_taken(self, tensors: Iterable[torch.Tensor]) -> bool:
        """Whether one of the tensors is a parameter of a step that has begun."""
        return self._feed is not None and any(id(t) in self._feed.places for t in tensors)

    def _take(self, tensor: torch.Tensor) -> None:
        if self._feed is None and (feed_for := self._feed_for()) is not None:
            self._feed = feed_for(tensor)
        feed = self._feed
        if feed is None or (k := feed.places.get(id(tensor))) is None:
            return
        if feed.closed[k]:
            tensor.grad = None
            raise RuntimeError(self._too_late(feed.parameters[k]))
        if not self._counts:
            self._begin_pass(feed, tensor)
        self._await_end()
        self._counts[id(tensor)] += 1
        self._add(feed, k, last=not self.accumulating and self._most.get(id(tensor)) == 1)

    def _add(self, feed: Feed, k: int, last: bool) -> None:
        gradient = feed.take(k)
        for observer in self.observers:
            observer(feed.parameters[k], gradient)
        feed.add(k, gradient, last)

    def _too_late(self, p: Parameter) -> str:
        if self._counts:
            return (
                f"scape: parameter '{p.name}' got more gradients in this backward pass than in "
                "earlier ones, after its own was sent; checkpoint with use_reentrant=False, or run "
                "this pass under opt.no_sync()"
            )
        return (
            f"scape: a second backward pass reached parameter '{p.name}' before step(). Run all "
            "passes of a step but the last under opt.no_sync(), and delete this optimizer if "
            f"another has taken its place. {CANNOT_DROP}"
        )

    def _begin_pass(self, feed: Feed, first: torch.Tensor) -> None:
        if (loss_scale.current() is None) != (feed.scale is None):
            first.grad = None
            raise RuntimeError(
                "scape: with overlap_backward, GradScaler must scale all backward passes of a step "
                "or none"
            )
        if not self.accumulating:  # or what gets no gradient would hold back all earlier buckets
            feed.close([k for k, p in enumerate(feed.parameters) if self._gets_none(p)])

    def _gets_none(self, p: Parameter) -> bool:
        tensor = p.tensor
        if not p.listed or (tensor.grad is None and not tensor.requires_grad):
            return True
        if id(tensor) not in self._absent or tensor.grad is not None:
            return False
        if self._reentrant or is_distributed(tensor) or torch._C._current_graph_task_id() < 0:
            return False  # this graph does not tell
        with torch.enable_grad():
            node = torch.autograd.graph.get_gradient_edge(tensor).node
        return not torch._C._will_engine_execute_node(node)

    def _await_end(self, *_: object) -> None:
        task = torch._C._current_graph_task_id()
        if task >= 0 and task not in self._tasks:
            self._tasks.add(task)
            Variable._execution_engine.queue_callback(self._end_task)

    def _end_task(self) -> None:
        if (outer := torch._C._current_autograd_node()) is not None:
            self._reentrant = True
            following = (node for node, _ in outer.next_functions if node is not None)
            self._on_nodes += [node.register_prehook(self._await_end) for node in following]
        elif (feed := self._feed) is not None:
            self._absent.update(feed.places.keys() - self._counts.keys())
            self._forget_pass()
            if not self.accumulating:
                self._close_all(feed)
            feed.worker.end_backward()

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def _close_all(self, feed: Feed) -> None:
        for k in reversed(feed.places.values()):
            if not feed.closed[k] and feed.parameters[k].tensor.grad is not None:
                self._add(feed, k, last=True)
        feed.close([k for k, p in enumerate(feed.parameters) if p.tied is None])

    def _forget_pass(self) -> None:
        for key, count in self._counts.items():
            self._most[key] = max(self._most.get(key, 0), count)
        for handle in self._on_nodes:
            handle.remove()
        self._counts, self._tasks, self._on_nodes = Counter(), set(), []


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _on_gradient(hooks: weakref.ref[BackwardHooks], tensor: torch.Tensor) -> None:
    if (alive := hooks()) is not None and tensor.grad is not None:
        with torch.no_grad():
            alive._take(tensor)


def _remove(hooked: dict[int, tuple[torch.Tensor, RemovableHandle]]) -> None:
    while hooked:
        hooked.popitem()[1][1].remove()


def displace_others(own: BackwardHooks | None, tensors: Iterable[torch.Tensor]) -> None:
    """An earlier optimizer of these parameters would take the gradients of a new one."""
    ids = {*map(id, tensors)}
    for hooks in list(_all):
        if hooks is not own and not ids.isdisjoint(hooks._hooked):
            hooks.displaced = True
            hooks.end_step()
            _remove(hooks._hooked)


def _refuse_other_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
    if not type(optimizer).__module__.startswith("torch.optim."):  # others may wrap scape's
        return
    tensors = [p for group in optimizer.param_groups for p in group["params"]] if _all else []
    if any(hooks.has_taken(tensors) for hooks in list(_all)):
        raise RuntimeError(
            "scape: an optimizer with overlap_backward has taken the gradients of this "
            f"{type(optimizer).__name__}; delete scape's before the backward pass"
        )


@functools.cache
def _guard_against_misuse() -> None:
    """torch's optimizers and clip_grad_norm_ would find no gradients, and do nothing."""
    register_optimizer_step_pre_hook(_refuse_other_step)
    # From torch 2.6, clip_grad_norm_ calls this function, however it was imported.
    module = torch.nn.utils.clip_grad
    if (clip := getattr(module, "_clip_grads_with_norm_", None)) is None:
        return

    @functools.wraps(clip)
    def guarded(parameters: Any, *args: Any, **kwargs: Any) -> Any:
        tensors = [parameters] if torch.is_tensor(parameters) else list(parameters)
        if any(hooks.has_taken(tensors) for hooks in list(_all)):
            raise RuntimeError(
                "scape: with overlap_backward the gradients are freed during the backward pass, so "
                "clip_grad_norm_ sees none; remove it and pass max_grad_norm to the optimizer"
            )
        return clip(tensors, *args, **kwargs)

    module._clip_grads_with_norm_ = guarded


def any_hooks() -> bool:
    return bool(_all)
