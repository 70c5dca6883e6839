# SPDX-License-Identifier: Apache-2.0
"""Wraps the torch functions that would silently do nothing once scape has freed `grad`.

They are wrapped when the first optimizer with `overlap_backward` is made, and behave as before for
all other tensors.
"""

from __future__ import annotations

import functools
import inspect
import sys
import warnings
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from .._torch.internals import current_graph_task
from .._torch.patches import Patch, never_compile, replace, wrap
from . import loss_scale

# Accesses to `grad` from these packages cause no warning. They read it routinely, and scape's
# integrations provide what they need.
_LIBRARIES = {
    *("scape", "torch", "torchtitan", "megatron"),
    *("accelerate", "lightning", "pytorch_lightning", "transformers"),
}


class GradientConsumer(Protocol):
    """Takes gradients out of `grad` during the backward pass. Keys are ids of tensors."""

    def is_in_step(self, key: int) -> bool: ...
    def has_taken(self, key: int) -> bool: ...
    def on_cleared(self, key: int, to_none: bool, call: str) -> None: ...
    def on_missed(self) -> None: ...
    def on_replaced(self, key: int) -> None: ...
    def register_before_own(self, key: int, register: Callable[[], Any]) -> Any: ...
    def gradients_taken(self) -> int: ...
    def on_started_pass(self, loss: torch.Tensor | None) -> None: ...
    def on_finished_pass(self) -> None: ...
    def on_failed_pass(self, error: BaseException, taken_before: int) -> None: ...


consumers: weakref.WeakSet[GradientConsumer] = weakref.WeakSet()
consumer_of: weakref.WeakValueDictionary[int, GradientConsumer] = weakref.WeakValueDictionary()


@functools.cache
def install() -> None:
    register_optimizer_step_pre_hook(_refuse_other_step)
    wrap(Patch.CLIP, _clip)
    wrap(Patch.RUN_BACKWARD, _run_backward)
    wrap(Patch.MODULE_ZERO_GRAD, _zero_grad)
    wrap(Patch.OPTIMIZER_ZERO_GRAD, _zero_grad)
    wrap(Patch.REGISTER_HOOK, _register_hook)


def _any_in_step(tensors: Iterable[torch.Tensor]) -> bool:
    return any(
        (consumer := consumer_of.get(key)) and consumer.is_in_step(key) for key in map(id, tensors)
    )


def _parameters(owner: torch.nn.Module | torch.optim.Optimizer) -> Iterable[torch.Tensor]:
    if isinstance(owner, torch.nn.Module):
        return owner.parameters()  # type: ignore[no-any-return]
    return (p for group in owner.param_groups for p in group["params"])


def _refuse_other_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
    modules = {kind.__module__ for kind in type(optimizer).__mro__} - {"torch.optim.optimizer"}
    if not any(module.startswith("torch.optim.") for module in modules):
        return  # An optimizer from outside torch.optim may be a wrapper around scape's.
    if consumer_of and _any_in_step(_parameters(optimizer)):
        raise RuntimeError(
            "scape: an optimizer with overlap_backward has taken the gradients of this "
            f"{type(optimizer).__name__}; delete scape's before the backward pass"
        )


def _clip(clip: Callable[..., Any], parameters: Any, *args: Any, **kwargs: Any) -> Any:
    tensors = [parameters] if torch.is_tensor(parameters) else list(parameters)
    if _any_in_step(tensors):
        raise RuntimeError(
            "scape: with overlap_backward the gradients are freed during the backward pass, so "
            "clip_grad_norm_ sees none; remove it and pass max_grad_norm to the optimizer"
        )
    return clip(tensors, *args, **kwargs)


def _run_backward(run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Runs a backward pass, and tells the consumers how it ended. Final callbacks cannot do this:
    autograd skips them after an exception, and compiled autograd never runs them."""
    before = [(weakref.ref(consumer), consumer.gradients_taken()) for consumer in consumers]
    if current_graph_task() < 0:
        _report_start(args[0] if args else ())
    try:
        result = run(*args, **kwargs)
    except BaseException as error:
        if current_graph_task() < 0:
            loss_scale.forget()
        for consumer, taken in before:
            _report_failure(consumer(), error, taken)
        raise
    for each in list(consumers) if current_graph_task() < 0 else ():
        each.on_finished_pass()
    return result


def _report_start(outputs: Sequence[Any]) -> None:
    """Gives the consumers the loss of a backward pass, or None unless it is one plain number."""
    first: Any = outputs[0] if len(outputs) == 1 else None
    loss = first.detach() if type(first) is torch.Tensor and first.numel() == 1 else None
    for consumer in consumers:
        consumer.on_started_pass(loss)


def _report_failure(consumer: GradientConsumer | None, error: BaseException, taken: int) -> None:
    """This is a separate function so that the traceback does not keep `consumer` alive."""
    if consumer is not None:
        consumer.on_failed_pass(error, taken)


def _zero_grad(zero_grad: Callable[..., None], self: Any, set_to_none: bool = True) -> None:
    if not torch.compiler.is_compiling() or _has_consumer(self):
        _report_cleared(self, set_to_none)
    zero_grad(self, set_to_none)


@torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]
def _has_consumer(owner: Any) -> bool:
    """Returns whether scape takes gradients of `owner`. torch.compile treats the result as a
    constant, so that zero_grad() causes no graph break for unrelated models."""
    return any(id(p) in consumer_of for p in _parameters(owner))


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _report_cleared(owner: Any, to_none: bool) -> None:
    call = f"{type(owner).__name__}.zero_grad()"
    for key in map(id, _parameters(owner)) if consumer_of else ():
        if (consumer := consumer_of.get(key)) is not None:
            consumer.on_cleared(key, to_none, call)


def _register_hook(register: Callable[..., Any], self: torch.Tensor, hook: Any) -> Any:
    if (consumer := consumer_of.get(id(self))) is None:
        return register(self, hook)
    return consumer.register_before_own(id(self), functools.partial(register, self, hook))


class _WatchedGrad(property):
    pass


def watch_grad(kind: type[torch.Tensor]) -> None:
    """Wraps the `grad` property of the tensor class `kind`.

    Assignments are reported to the consumer that took the old gradient, which could not detect them
    otherwise. A script gets a warning if it reads a gradient that was already taken, as in `if
    p.grad is not None: p.grad.zero_()`.
    """
    grad = inspect.getattr_static(kind, "grad")
    if isinstance(grad, _WatchedGrad):
        return
    seen_empty = 0  # the id of the tensor that a script has last found without a gradient

    def read(tensor: torch.Tensor) -> torch.Tensor | None:
        nonlocal seen_empty
        value: torch.Tensor | None = grad.__get__(tensor)
        if value is None and _clips_taken_gradient(id(tensor)):
            raise RuntimeError(
                "scape: with overlap_backward the gradients are freed during the backward pass, so "
                "clip_grad_value_ sees none. Pass max_grad_norm to the optimizer instead, or clamp "
                "each rank's gradient in a hook: p.register_hook(lambda g: g.clamp(-limit, limit))"
                ". With a GradScaler, multiply that limit by scaler.get_scale()"
            )
        if value is None and _script_misses_gradient(id(tensor)):
            seen_empty = id(tensor)
            consumer_of[seen_empty].on_missed()
            warnings.warn(
                "scape: grad is None here, because overlap_backward has added it to the "
                "error-feedback residual. Unless you clear it, it will be part of the next step, "
                "whatever this code means to do with it; read or change gradients in their own "
                "hooks",
                stacklevel=2,
            )
        return value

    def assign(tensor: torch.Tensor, value: torch.Tensor | None = None) -> None:
        nonlocal seen_empty
        grad.__set__(tensor, value)
        key = id(tensor)
        if value is None and (consumer := consumer_of.get(key)) is not None:
            consumer.on_cleared(key, to_none=True, call="setting grad to None")
        # A script that assigns right after reading None is accumulating by hand, not replacing.
        elif key != seen_empty and _script_misses_gradient(key):
            consumer_of[key].on_replaced(key)
        seen_empty = 0

    never_compile(read, assign, _is_taken, _clips_taken_gradient, _script_misses_gradient)
    replace(Patch.GRAD, _WatchedGrad(read, assign, assign, grad.__doc__), subclass=kind)


def _is_taken(key: int) -> bool:
    return (consumer := consumer_of.get(key)) is not None and consumer.has_taken(key)


def _clips_taken_gradient(key: int) -> bool:
    """Returns whether scape has taken this tensor's gradient, and clip_grad_value_ reads it. That
    function calls nothing that a patch could wrap, and scripts import it by name."""
    if not _is_taken(key):
        return False
    # Before Python 3.12, the list comprehension that reads the gradients has a frame of its own.
    frames = sys._getframe(2), sys._getframe(2).f_back
    return any(frame and frame.f_code.co_name == "clip_grad_value_" for frame in frames)


def _script_misses_gradient(key: int) -> bool:
    """Returns whether scape has taken this tensor's gradient, and the code that accesses `grad` is
    the user's script rather than one of _LIBRARIES."""
    if not _is_taken(key):
        return False
    # A frame without a module name belongs to code that torch has generated.
    module = sys._getframe(2).f_globals.get("__name__", "torch")
    return module.partition(".")[0] not in _LIBRARIES
