# SPDX-License-Identifier: Apache-2.0
"""Makes the uses of `grad` raise that would silently do nothing once scape has freed it.

The functions are wrapped when the first optimizer with `overlap_backward` is made, and behave as
before for all other tensors.
"""

import functools
import inspect
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from .._torch.internals import current_graph_task
from .._torch.patches import Patch, never_compile, replace, wrap
from . import loss_scale

# Accesses to `grad` from these packages are not refused outside a callback. They read it routinely,
# and scape's integrations provide what they need.
_LIBRARIES = {
    *("scape", "torch", "torchtitan", "megatron"),
    *("accelerate", "lightning", "pytorch_lightning", "transformers"),
}
# The exceptions: these functions of torch's are there to change gradients.
_CHANGE_GRADIENTS = {"clip_grad_norm_", "clip_grad_value_", "zero_grad"}
_callback = ContextVar("callback", default="")


class GradientConsumer(Protocol):
    """Takes gradients out of `grad` during the backward pass. Keys are ids of tensors."""

    def is_in_step(self, key: int) -> bool: ...
    def has_taken(self, key: int) -> bool: ...
    def on_cleared(self, key: int, to_none: bool, call: str) -> None: ...
    def register_before_own(self, key: int, register: Callable[[], Any]) -> Any: ...
    def on_started_pass(self) -> None: ...
    def on_finished_pass(self) -> None: ...
    def on_failed_pass(self) -> None: ...


consumers: weakref.WeakSet[GradientConsumer] = weakref.WeakSet()
consumer_of: weakref.WeakValueDictionary[int, GradientConsumer] = weakref.WeakValueDictionary()


@functools.cache
def install() -> None:
    register_optimizer_step_pre_hook(_refuse_other_step)
    wrap(Patch.RUN_BACKWARD, _run_backward)
    wrap(Patch.MODULE_ZERO_GRAD, _zero_grad)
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


def _run_backward(run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Runs a backward pass, and tells the consumers how it ended. Final callbacks cannot do this:
    autograd skips them after an exception, and compiled autograd never runs them."""
    is_outermost = current_graph_task() < 0
    _notify("on_started_pass", is_outermost)
    try:
        result = run(*args, **kwargs)
    except BaseException:
        if is_outermost:
            loss_scale.forget()
        _notify("on_failed_pass")
        raise
    _notify("on_finished_pass", is_outermost)
    return result


def _notify(event: str, applies: bool = True) -> None:
    """This is a separate function so that a traceback keeps no consumer alive."""
    for consumer in [*consumers] if applies else ():
        getattr(consumer, event)()


def _zero_grad(zero_grad: Callable[..., None], self: Any, set_to_none: bool = True) -> None:
    if not torch.compiler.is_compiling() or _has_consumer(self):
        report_cleared(self, set_to_none)
    zero_grad(self, set_to_none)


@torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]
def _has_consumer(owner: Any) -> bool:
    """Returns whether scape takes gradients of `owner`. torch.compile treats the result as a
    constant, so that zero_grad() causes no graph break for unrelated models."""
    return any(id(p) in consumer_of for p in _parameters(owner))


@torch.compiler.disable  # type: ignore[untyped-decorator]
def report_cleared(owner: Any, to_none: bool) -> None:
    """Call it before the zero_grad() of a module or an optimizer. It may raise RuntimeError."""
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
    """Wraps the `grad` property of the tensor class `kind`, so that a script cannot read or replace
    a gradient that was already taken, as in `if p.grad is not None: p.grad.zero_()`."""
    grad = inspect.getattr_static(kind, "grad")
    if isinstance(grad, _WatchedGrad):
        return

    def read(tensor: torch.Tensor) -> torch.Tensor | None:
        value: torch.Tensor | None = grad.__get__(tensor)
        if value is None:
            _expect_kept(id(tensor))
        return value

    def assign(tensor: torch.Tensor, value: torch.Tensor | None = None) -> None:
        if value is not None:
            _expect_kept(id(tensor))
        elif (consumer := consumer_of.get(id(tensor))) is not None:
            consumer.on_cleared(id(tensor), to_none=True, call="setting grad to None")
        grad.__set__(tensor, value)

    never_compile(read, assign, _expect_kept)
    replace(Patch.GRAD, _WatchedGrad(read, assign, assign, grad.__doc__), subclass=kind)


@contextmanager
def in_callback(name: str) -> Iterator[None]:
    """Surrounds a framework's call of the script's code. A library that reads a freed gradient
    there does so for the script, and is refused too."""
    token = _callback.set(name)
    try:
        yield
    finally:
        _callback.reset(token)


def _expect_kept(key: int) -> None:
    """Raises RuntimeError if scape has taken this tensor's gradient, and the code that accesses
    `grad` would miss it."""
    if (consumer := consumer_of.get(key)) is None or not consumer.has_taken(key):
        return
    frame = sys._getframe(2)
    # A frame without a module name belongs to code that torch has generated.
    package = frame.f_globals.get("__name__", "torch").partition(".")[0]
    function = frame.f_code.co_name
    if package == "torch" and function in _CHANGE_GRADIENTS:
        user = function
    elif package != "scape" and (_callback.get() or package not in _LIBRARIES):
        user = _callback.get() or "the script"
    else:
        return
    raise RuntimeError(
        f"scape: {user} uses grad, which overlap_backward has sent and freed during the backward "
        "pass. Clip with max_grad_norm or the framework's setting, read or change gradients in "
        "p.register_hook, or leave overlap_backward off"
    )
