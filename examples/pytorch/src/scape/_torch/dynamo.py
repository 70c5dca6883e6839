# SPDX-License-Identifier: Apache-2.0
"""Cuts torch.compile's graphs with Dynamo's DDPOptimizer."""

import copy
import functools
from collections.abc import Callable
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from .patches import Patch, wrap

Backend = Callable[..., Any]


@functools.cache
def intercept_graphs(compiler: Callable[[], Backend | None]) -> bool:
    """Routes Dynamo's graphs through the function that `compiler()` returns, unless that is None.
    The function gets the original backend as its first argument. Returns False if this version of
    torch cannot cut graphs."""
    try:
        from torch._dynamo.backends.distributed import DDPOptimizer  # noqa: F401
    except ImportError:
        return False

    def call_user_compiler(original: Backend, output: Any, *args: Any, **kwargs: Any) -> Any:
        if (around := compiler()) is None or not _is_for_torch_compile(output):
            return original(output, *args, **kwargs)
        backend = output.compiler_fn
        output.compiler_fn = functools.wraps(backend)(functools.partial(around, backend))
        try:
            return original(output, *args, **kwargs)
        finally:
            output.compiler_fn = backend

    return wrap(Patch.COMPILE, call_user_compiler)


def _is_for_torch_compile(output: Any) -> bool:
    """Returns whether this is an ordinary torch.compile graph, which may be cut. Exports and
    precompiled packages need a single graph, and under DDP the graph is already cut."""
    return (
        type(getattr(output, "compiler_fn", None)).__name__ == "WrapBackendDebug"
        and not getattr(output, "export", False)
        and getattr(output, "package", None) is None
        and getattr(DistributedDataParallel, "_active_ddp_module", None) is None
    )


def has_backward(graph: torch.fx.GraphModule) -> bool:
    results = next(iter(reversed(graph.graph.nodes))).all_input_nodes
    return any(getattr(node.meta.get("example_value"), "requires_grad", False) for node in results)


def try_in_pieces(
    backend: Backend, graph: torch.fx.GraphModule, inputs: list[Any], piece_bytes: int
) -> Any:
    """Tries to compile the graph in pieces. Returns None on failure."""
    if getattr(torch._dynamo.config, "optimize_ddp", True) not in (True, "ddp_optimizer"):
        return None
    try:
        return _compile_in_pieces(backend, graph, inputs, piece_bytes)
    except (torch._dynamo.exc.RestartAnalysis, torch._dynamo.exc.SkipFrame):
        raise  # These exceptions are Dynamo's control flow, not failures.
    except Exception:
        # A real error in the model or backend is raised again when the whole graph is compiled.
        return None


def _compile_in_pieces(
    backend: Backend, graph: torch.fx.GraphModule, inputs: list[Any], piece_bytes: int
) -> Any:
    from torch._dynamo.backends.distributed import DDPOptimizer

    context = torch._guards.TracingContext.get()

    def compile_piece(piece: torch.fx.GraphModule, inputs: list[Any]) -> Any:
        """Compiles one piece with its own copy of the tracing context.

        A backward graph is compiled lazily, and the context tells it which buffers it may
        overwrite. With a shared context, torch assumes that all pieces run, from last to first. If
        an output is unused, one piece would then get another piece's metadata.
        """
        own = copy.copy(context)
        own.ddp_optimizer_ctx = None
        with torch._guards.tracing(own):
            compiled = backend(piece, inputs)
        context.fw_metadata = own.fw_metadata
        return compiled

    try:
        return DDPOptimizer(piece_bytes, compile_piece, piece_bytes).compile_fn(graph, inputs)
    finally:
        context.ddp_optimizer_ctx = None
