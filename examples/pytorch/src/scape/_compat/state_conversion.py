# SPDX-License-Identifier: Apache-2.0
"""`scape.state_conversion` of 0.4, on today's Resharding."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import torch

from .._comm.communicator import Communicator
from .._engine.parameter_set import ParameterSet
from .._state.record import Record, joined
from .._state.reshard import Resharding, Summary
from .engine_state import EngineState, compose, parse_state
from .state_layout import current, layout_of


class _Part(Record):
    """What Resharding reads of a record, from arrays that the caller may have changed."""

    def __init__(self, part: EngineState) -> None:
        self._part, self.rank, self.has_mean = part, part._rank, False
        self.common, self.layout, self.dtypes = part.common, current(part.layout), part.dtypes

    def values(self, name: str, first: int, count: int) -> np.ndarray:
        return self._part.array(name)[first : first + count]

    def bits(self, slot: int, first: int, count: int) -> np.ndarray:
        return self.values(f"mask {slot}", first, count)

    def checksum(self) -> int:
        return self._part.checksum()


class Conversion:
    """Its constructor and run() are collective. The constructor raises ValueError on all replicas
    if the parts are not of one run or not of these parameters."""

    def __init__(
        self,
        bucket: ParameterSet,
        indices: Sequence[int],
        parts: Mapping[int, EngineState],
        replicas: Communicator,
        exchange: bool,
    ) -> None:
        """`indices` are those of the bucket's parameters in the saved layouts. `parts`, by their
        rank among the replicas, are all saved ones, or with `exchange` this rank's alone."""
        records = {rank: _Part(part) for rank, part in parts.items()}
        summaries = {rank: Summary.of(record) for rank, record in records.items()}
        self._layout, self._common = layout_of(bucket), next(iter(parts.values())).common
        sources = summaries, records.__getitem__, replicas, exchange
        self._resharding = Resharding(bucket, indices, *sources)

    def run(self) -> None:
        self._state = joined(self._resharding.pieces(self._common["beta1"]))

    def result(self) -> torch.Tensor:
        """Once, after run(): the state as this rank's engine would have saved it."""
        state = EngineState(self._state, parse_state(self._state), self._layout.starts)
        del self._state
        arrays = {name: state.array(name) for name in state.dtypes}
        return compose(state.common, self._layout, state._rank, arrays)
