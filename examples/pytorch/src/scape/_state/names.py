# SPDX-License-Identifier: Apache-2.0
"""Matches a state's tensors with the parameters, by the names that Parameter.saved_name gave."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from .._model.parameters import Parameter
from .._watch.audit import listed

ADVICE = "; load it as it was saved, and move the run with adamw_state_dict()"
_STRIDES = re.compile(r", strides \(([\d, ]+)\)$")


class Match(NamedTuple):
    """The saved parameter set that matches a current one, and each parameter's index in it. The
    index is None for a stand-in that the state lacks."""

    parameter_set: int
    indices: list[int | None]


def _keys(names: Iterable[str]) -> list[tuple[str, int]]:
    """Returns a unique key for each name: the name without strides, and its occurrence number. The
    number is needed because several parameters may have one name.
    """
    seen: Counter[str] = Counter()
    keys = []
    for name in (_STRIDES.sub("", name) for name in names):
        keys.append((name, seen[name]))
        seen[name] += 1
    return keys


def match_sets(
    saved: Sequence[Mapping[int, str]], parameter_sets: Sequence[Sequence[Parameter]]
) -> list[Match]:
    """Finds the saved set for each parameter set. `saved` has each saved set's tensor names, by
    index. Raises ValueError if the names belong to another model.
    """
    if not any(saved) and parameter_sets[0][0].is_stand_in:
        return [Match(0, [None])]
    theirs = [_keys(names.values()) for names in saved]
    ours = [_keys(p.saved_name for p in parameters) for parameters in parameter_sets]
    there, here = (Counter(name for keys in side for name, _ in keys) for side in (theirs, ours))
    differences = [
        f"only {side} has {listed(names)}"
        for side, names in (("the state", there - here), ("this optimizer", here - there))
        if names
    ]
    if differences:
        hint = "" if there & here else "; names come from model=, so pass it as the saved run did"
        raise ValueError(f"the state is of other parameters: {', and '.join(differences)}{hint}")

    unmatched = {b: dict(zip(keys, saved[b])) for b, keys in enumerate(theirs)}
    matches = []
    for keys in ours:
        b = next((b for b, index in unmatched.items() if index.keys() == set(keys)), None)
        if b is None:
            raise ValueError(
                f"the parameters with the dtype and sharding of '{keys[0][0]}' are not those that "
                f"shared them when the state was saved{ADVICE}"
            )
        index = unmatched.pop(b)
        matches.append(Match(b, [index[key] for key in keys]))
    return matches


def expect_unique_names(parameters: Sequence[Parameter]) -> None:
    counts = Counter(p.name for p in parameters)
    if repeated := [name for name, count in counts.items() if count > 1]:
        raise ValueError(
            f"several parameters are named {listed(repeated)}, so the state cannot be converted "
            f"to other options{ADVICE}"
        )


def memory_order(saved_name: str, shape: Sequence[int]) -> list[int] | None:
    """Returns a saved tensor's dimensions longer than 1, from the outermost in memory to the
    innermost. Returns None if the strides in `saved_name` do not fit `shape`.
    """
    order = [d for d, size in enumerate(shape) if size > 1]
    if (found := _STRIDES.search(saved_name)) is None or 0 in shape:
        return order
    strides = [*map(int, re.findall(r"\d+", found[1]))]
    if len(strides) != len(shape):
        return None
    order.sort(key=lambda d: -strides[d])
    expected = 1
    for d in reversed(order):
        if strides[d] != expected:
            return None
        expected *= shape[d]
    return order
