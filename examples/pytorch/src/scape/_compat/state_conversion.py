# SPDX-License-Identifier: Apache-2.0
"""`scape.state_conversion` of 0.4, on today's Resharding."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence

import torch

from .._comm.communicator import Communicator
from .._engine.engine import Engine
from .._engine.parameter_set import ParameterSet
from .._state.record import Record
from .._state.reshard import Resharding, Summary
from .engine_state import EngineState, Header, compose, parse_state
from .state_layout import current, layout_of


def _record_of(part: EngineState) -> Record:
    """Composes the part anew, since the caller may have changed its arrays."""
    arrays = {name: part.array(name) for name in part.dtypes}
    record = Record(compose(part.common, part.layout, part._rank, arrays))
    record.layout = current(part.layout)
    return record


def _host_engine(like: Engine, common: Header) -> Engine:
    """An engine with the same shards that takes a state with this header as it is. Only its `core`
    and its stream() are its own."""
    engine = copy.copy(like)
    saved = {option: common[option] for option in ("rule", "lag", "beta1")}
    engine._options = {**like._options, **saved, "delay": 0, "delay_start": -1}
    engine._residual_dtype, engine.weight_residual_kept = torch.float32, True
    host = Communicator(like._comm.group, torch.device("cpu"))
    engine.core = engine._make(host, like.boundaries, residual=0)
    engine._comm = host
    return engine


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
        summaries = {r: Summary.of(_record_of(part), part._rank == 0) for r, part in parts.items()}
        self._engine, self._layout, self._exchange = bucket.engine, layout_of(bucket), exchange
        self._first = replicas.rank if exchange else min(parts)
        self._common = parts[self._first].common
        self._resharding = Resharding(
            bucket, indices, summaries, lambda rank: _record_of(parts[rank]), replicas
        )

    def run(self) -> None:
        engine = _host_engine(self._engine, self._common)
        _, restore = self._resharding.read(engine, self._first, self._exchange)
        restore()
        self._state = engine.core.save(engine.stream())

    def result(self) -> torch.Tensor:
        """Once, after run(): the state as this rank's engine would have saved it."""
        state = EngineState(self._state, parse_state(self._state), self._layout.starts)
        del self._state
        arrays = {name: state.array(name) for name in state.dtypes}
        saved = (each.sections for each in self._resharding._summaries.values())
        if any(sections and "rest of weights" not in sections for sections in saved):
            del arrays["rest of weights"]
        return compose(state.common, self._layout, state._rank, arrays)
