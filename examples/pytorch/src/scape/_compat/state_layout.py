# SPDX-License-Identifier: Apache-2.0
"""`scape.state_layout` of 0.4, whose Layout answers by tensor. Today's answers by array."""

from __future__ import annotations

from dataclasses import astuple, dataclass
from functools import cached_property
from typing import NamedTuple

from .._engine.parameter_set import ParameterSet
from .._state import geometry


class Run(NamedTuple):
    """Elements `start` to `stop` of a tensor's memory, which are in an array from `at` on."""

    start: int
    stop: int
    at: int


@dataclass(frozen=True)
class Layout:
    """Has the fields of geometry.Layout."""

    names: list[str]
    starts: list[int]
    lengths: list[int]
    boundaries: list[int]
    ranks: int

    def covers_alike(self, other: Layout) -> bool:
        return current(self).covers_alike(current(other))

    def pieces(self, rank: int) -> list[slice]:
        return [slice(*piece) for piece in current(self).pieces(rank)]

    def owned_length(self, rank: int) -> int:
        return current(self).owned_length(rank)

    def mask_bytes(self) -> int:
        """Of one rank's block of a mask."""
        return current(self).mask_bytes()

    def covered(self, i: int) -> list[Run]:
        """Tensor i in an array of all covered elements, such as the residual."""
        return [run for run, _ in self._covered[i]]

    def owned(self, i: int) -> dict[int, list[Run]]:
        """By rank, tensor i in an array of that rank's pieces, such as a moment."""
        runs: dict[int, list[Run]] = {}
        for run, rank in sorted(self._owned[i]):
            runs.setdefault(rank, []).append(run)
        return runs

    @cached_property
    def _covered(self) -> list[list[tuple[Run, int]]]:
        return self._by_tensor([current(self).covered()])

    @cached_property
    def _owned(self) -> list[list[tuple[Run, int]]]:
        return self._by_tensor(current(self).owned())

    def _by_tensor(self, arrays: list[geometry.Runs]) -> list[list[tuple[Run, int]]]:
        """Each tensor's runs, with the index of their array."""
        found: list[list[tuple[Run, int]]] = [[] for _ in self.lengths]
        for index, runs in enumerate(arrays):
            at = 0
            for i, start, stop in runs:
                found[i].append((Run(start, stop, at), index))
                at += stop - start
        return found


def current(old: Layout) -> geometry.Layout:
    return geometry.Layout(old.names, old.starts, old.lengths, old.boundaries, old.ranks)


def layout_of(bucket: ParameterSet) -> Layout:
    return Layout(*astuple(geometry.layout_of(bucket)))
