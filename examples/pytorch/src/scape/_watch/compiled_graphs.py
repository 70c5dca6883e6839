# SPDX-License-Identifier: Apache-2.0
"""Keeps the overlap of `overlap_backward` under torch.compile.

A compiled graph is one autograd node, so all its gradients arrive at once. For
DistributedDataParallel, Dynamo cuts the graph into pieces with its DDPOptimizer. This module has it
do the same with a graph that holds most of an overlapping optimizer's parameters. A graph is known
by its inputs, so it does not matter how the model was compiled, and the model is not touched.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Iterable, Sequence
from typing import Any

import torch

from .._engine.parameter_set import ParameterSet
from .._model.parallel import is_distributed
from .._torch import dynamo

_LEAST_PIECES = 4  # Keeps each piece of a cut graph well below half of the model.

_all: weakref.WeakSet[CompiledGraphs] = weakref.WeakSet()


class CompiledGraphs:
    """While this object lives, torch.compile cuts large graphs of the optimizer's model into
    pieces, so that gradients arrive gradually."""

    def __init__(self, parameter_sets: Sequence[ParameterSet], overlap: bool) -> None:
        """`overlap` says whether the optimizer takes its gradients from autograd hooks. In either
        case, graphs are no longer cut for older optimizers of the same parameters."""
        self._tensors = {id(p.tensor): p.tensor for s in parameter_sets for p in s.parameters}
        self._buckets = max((s.engine.buckets for s in parameter_sets), default=0)
        for earlier in list(_all):
            if not self._tensors.keys().isdisjoint(earlier._tensors):
                _all.discard(earlier)
        if overlap and self._buckets > 1 and not any(map(is_distributed, self._tensors.values())):
            _all.add(self)
            dynamo.intercept_graphs(_compiler)

    def _pieces(self, parameters: Iterable[torch.Tensor]) -> float:
        """Returns the number of pieces to cut a graph with these parameters into, or 0 for no cut.

        A graph stays whole if it holds at most half of the model (one block, for example), or if a
        single tensor makes up nearly all of it (an embedding).
        """
        sizes = {key: t.nbytes for key, t in self._tensors.items() if _is_trained_matrix(t)}
        held = [sizes[key] for key in {*map(id, parameters)} & sizes.keys()]
        total = sum(sizes.values())
        piece = total / max(self._buckets, _LEAST_PIECES)
        if 2 * sum(held) <= total or sum(held) - max(held) < piece:
            return 0
        return sum(held) / piece


def _is_trained_matrix(tensor: torch.Tensor) -> bool:
    return bool(tensor.requires_grad and tensor.dim() > 1)


def _compiler() -> dynamo.Backend | None:
    return _compile if _all else None


def _compile(
    backend: dynamo.Backend, graph: torch.fx.GraphModule, inputs: list[Any], **options: Any
) -> Any:
    """Compiles `graph` in pieces if an optimizer needs that and it works, and else as a whole."""
    backend = functools.partial(backend, **options)
    found = (*inputs, *graph.parameters())  # Dynamo may keep modules in the graph.
    parameters = {id(p): p for p in found if isinstance(p, torch.nn.Parameter)}.values()
    needs = [pieces for each in list(_all) if (pieces := each._pieces(parameters))]
    if not needs or not dynamo.has_backward(graph):
        return backend(graph, inputs)

    size = sum(p.nbytes for p in parameters if _is_trained_matrix(p)) / max(needs)
    compiled = dynamo.try_in_pieces(backend, graph, inputs, int(size))
    return backend(graph, inputs) if compiled is None else compiled
