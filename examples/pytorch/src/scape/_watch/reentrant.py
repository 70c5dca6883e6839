# SPDX-License-Identifier: Apache-2.0
"""Finds the autograd nodes that may run a backward pass of their own, as reentrant checkpoints do.

The graph does not show which parameters such a node reaches, and a hook cannot walk the graph. So
the nodes of Python's autograd functions are noted when the forward pass makes them.
"""

import functools
import weakref
from collections import Counter
from typing import Any

import torch

from .._torch import internals, patches

_pending: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
# Whether each autograd function runs a nested backward pass. Known once one of its nodes has run.
_reenters: dict[str, bool] = {}


def _function(node: Any) -> str:
    """Identifies the node's function by name, since a script may define the class repeatedly."""
    kind = internals.function_class(node)
    return f"{kind.__module__} {kind.__qualname__}"


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _note_node(node: Any) -> None:
    if _reenters.get(_function(node), True):
        _pending[id(node)] = node


@functools.cache
def watch_functions() -> None:
    patches.replace(patches.Patch.FUNCTION_NODE, _note_node)


def pending() -> Counter[str]:
    """Counts, per autograd function, the possibly reentrant nodes that have not run yet."""
    return Counter(map(_function, list(_pending.values())))


def suspects(counts: Counter[str]) -> frozenset[tuple[str, int]]:
    """Leaves out of pending()'s result the functions that have since run without reentering."""
    return frozenset(item for item in counts.items() if _reenters.get(item[0], True))


def note_reentry(node: Any) -> None:
    _reenters[_function(node)] = True


def end_pass() -> None:
    """Forgets the nodes that this backward pass has run, and records which functions did not
    reenter. Call it in a final callback of the outermost pass."""
    for key, node in list(_pending.items()):
        if internals.will_execute_node(node):
            del _pending[key]
            # Checkpoint functions always count as reentrant, because one that reached no parameter
            # in this pass may do so later.
            function = _function(node)
            _reenters.setdefault(function, "checkpoint" in function.split()[1].lower())
