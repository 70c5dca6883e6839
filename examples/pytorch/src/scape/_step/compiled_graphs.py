# SPDX-License-Identifier: Apache-2.0
"""Keeps the overlap of `overlap_backward` under torch.compile, or warns that it is lost.

A compiled graph is one autograd node, so all its gradients arrive at once. For
DistributedDataParallel, Dynamo cuts the graph into pieces with its DDPOptimizer. This module has it
do the same with a graph that holds most of an overlapping optimizer's parameters. A graph is known
by its inputs, so it does not matter how the model was compiled, and the model is not touched.

The cut needs private names of torch. The warning does not rely on it: it looks at the nodes of a
real backward pass.
"""

from __future__ import annotations

import copy
import functools
import gc
import warnings
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from .._engine.parameter_set import ParameterSet
from .._model.parallel import is_distributed

Backend = Callable[..., Any]

_CHECKED_STEPS = 3  # at the start, and after a graph has been compiled
_LEAST_PIECES = 4  # so that a piece is well below half of the model

_all: weakref.WeakSet[CompiledGraphs] = weakref.WeakSet()


class CompiledGraphs:
    """Has the graphs of one optimizer's model cut, for as long as it lives."""

    def __init__(self, parameter_sets: Sequence[ParameterSet], overlap: bool) -> None:
        """`overlap`: whether the optimizer takes its gradients from autograd's hooks. Even without,
        it displaces earlier optimizers of the same parameters."""
        self._tensors = {id(p.tensor): p.tensor for b in parameter_sets for p in b.parameters}
        self._buckets = max((b.engine.buckets for b in parameter_sets), default=0)
        self._checks, self._warned = 0, False
        self._refusal = ""  # to the last cut
        self._older: weakref.WeakSet[Any] = weakref.WeakSet()  # nodes, as of a loss that was kept
        for earlier in list(_all):
            if not self._tensors.keys().isdisjoint(earlier._tensors):
                _all.discard(earlier)
        if overlap and self._buckets > 1 and not any(map(is_distributed, self._tensors.values())):
            self._checks = _CHECKED_STEPS
            self._older.update(_compiled_nodes())
            _all.add(self)
            _extend_dynamo()

    def check(self) -> None:
        """Call it in a gradient hook, once per step. Warns once if one compiled node makes most of
        the gradients. Returns at once in the steady state."""
        if not self._checks:
            return
        self._checks -= 1
        nodes = [] if self._warned else _compiled_nodes()
        if any(self._pieces(_parameters_of(node)) for node in nodes if node not in self._older):
            self._warned = True
            warnings.warn(
                "scape: torch.compile has made one graph of most of the model, so overlap_backward "
                "sends nothing until that graph's backward pass has ended, and all its gradients "
                f"are in memory at once. {self._cause()}. Compiling the model block by block keeps "
                "the overlap",
                stacklevel=2,
            )

    def _cause(self) -> str:
        if not _extend_dynamo():
            return f"scape cannot cut the graphs of torch {torch.__version__}"
        return self._refusal or (
            "If the model has run compiled before this optimizer was made, call "
            "torch.compiler.reset() after making it"
        )

    def _pieces(self, parameters: Iterable[torch.Tensor]) -> float:
        """How many pieces a graph with these parameters needs, or 0 to leave it whole: if it has at
        most half of the model, as a block does, or little but one tensor, as an embedding does."""
        sizes = {key: t.nbytes for key, t in self._tensors.items() if _is_trained_matrix(t)}
        held = [sizes[key] for key in {*map(id, parameters)} & sizes.keys()]
        total = sum(sizes.values())
        piece = total / max(self._buckets, _LEAST_PIECES)
        if 2 * sum(held) <= total or sum(held) - max(held) < piece:
            return 0
        return sum(held) / piece


def _is_trained_matrix(tensor: torch.Tensor) -> bool:
    return bool(tensor.requires_grad and tensor.dim() > 1)


def _compiled_nodes() -> list[Any]:
    """Those that are alive. A hook has no way to the graph of its pass, so the garbage collector
    finds them: each refers to its class."""
    classes = torch.autograd.function.BackwardCFunction.__subclasses__()
    compiled = {c for c in classes if c.__name__ == "CompiledFunctionBackward"}
    return [x for x in gc.get_referrers(*compiled) if type(x) in compiled] if compiled else []


def _parameters_of(node: Any) -> list[torch.Tensor]:
    try:
        return [edge.variable for edge, _ in node.next_functions if hasattr(edge, "variable")]
    except RuntimeError:  # the object has outlived its graph
        return []


@functools.cache
def _extend_dynamo() -> bool:
    """Wraps the method that hands each graph to its backend. False if this torch lacks a name."""
    try:
        from torch._dynamo.backends.distributed import DDPOptimizer  # noqa: F401
        from torch._dynamo.output_graph import OutputGraph

        original = OutputGraph.call_user_compiler
    except (ImportError, AttributeError):
        return False

    @functools.wraps(original)
    def call_user_compiler(output: Any, *args: Any, **kwargs: Any) -> Any:
        if not _all or not _is_for_torch_compile(output):
            return original(output, *args, **kwargs)
        backend = output.compiler_fn
        output.compiler_fn = functools.wraps(backend)(functools.partial(_compile, backend))
        try:
            return original(output, *args, **kwargs)
        finally:
            output.compiler_fn = backend

    OutputGraph.call_user_compiler = call_user_compiler
    return True


def _is_for_torch_compile(output: Any) -> bool:
    """Exports and precompiled packages need one graph, and under DDP it is cut already."""
    return (
        type(getattr(output, "compiler_fn", None)).__name__ == "WrapBackendDebug"
        and not getattr(output, "export", False)
        and getattr(output, "package", None) is None
        and getattr(DistributedDataParallel, "_active_ddp_module", None) is None
    )


def _compile(
    backend: Backend, graph: torch.fx.GraphModule, inputs: list[Any], **options: Any
) -> Any:
    """Compiles `graph` in pieces if an optimizer needs that and it works, and else as a whole."""
    backend = functools.partial(backend, **options)
    found = (*inputs, *graph.parameters())  # older versions of Dynamo keep modules in the graph
    parameters = {id(p): p for p in found if isinstance(p, torch.nn.Parameter)}.values()
    needs = {each: pieces for each in list(_all) if (pieces := each._pieces(parameters))}
    if not needs or not _has_backward(graph):
        return backend(graph, inputs)

    compiled, refusal = None, "Dynamo found no place to cut the graph"
    if (mode := getattr(torch._dynamo.config, "optimize_ddp", True)) not in (True, "ddp_optimizer"):
        refusal = f"The graph was not cut because torch._dynamo.config.optimize_ddp is {mode!r}"
    else:
        size = sum(p.nbytes for p in parameters if _is_trained_matrix(p)) / max(needs.values())
        try:
            compiled = _compile_in_pieces(backend, graph, inputs, int(size))
        except (torch._dynamo.exc.RestartAnalysis, torch._dynamo.exc.SkipFrame):
            raise  # the backend's requests to Dynamo
        except Exception as error:  # a fault of the model or the backend comes again below
            text = str(error).partition("\n")[0]
            refusal = f"Dynamo failed to cut the graph ({type(error).__name__}: {text})"
    for each in needs:
        each._checks, each._refusal = _CHECKED_STEPS, refusal
    return backend(graph, inputs) if compiled is None else compiled


def _has_backward(graph: torch.fx.GraphModule) -> bool:
    results = next(iter(reversed(graph.graph.nodes))).all_input_nodes
    return any(getattr(node.meta.get("example_value"), "requires_grad", False) for node in results)


def _compile_in_pieces(
    backend: Backend, graph: torch.fx.GraphModule, inputs: list[Any], piece_bytes: int
) -> Any:
    from torch._dynamo.backends.distributed import DDPOptimizer

    context = torch._guards.TracingContext.get()

    def compile_piece(piece: torch.fx.GraphModule, inputs: list[Any]) -> Any:
        """A piece's backward graph is compiled when it first runs, with what its context says about
        the buffers that it may overwrite. With one context, torch assumes that all pieces run, from
        the last to the first; an unused output would give a piece the data of another."""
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
