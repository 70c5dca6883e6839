# SPDX-License-Identifier: Apache-2.0
"""What a rank finds when it checks its own tensors before a regroup."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import NamedTuple

import torch

from .._comm.communicator import digest
from .._step.audit import checksums
from .._step.finite import nonfinite_counts
from .._step.replica import Replica


class Condition(NamedTuple):
    """Describes one optimizer's tensors on one rank.

    Attributes:
        weights: a digest of the trained ones.
        trained, untrained: the numbers of Infs and NaNs, by the names of those that have any.
    """

    weights: bytes
    trained: dict[str, int]
    untrained: dict[str, int]

    def count_in(self, name: str) -> int:
        return self.trained.get(name, 0) + self.untrained.get(name, 0)


def condition_of(
    trained: Mapping[str, torch.Tensor], untrained: Mapping[str, torch.Tensor], device: torch.device
) -> Condition:
    weights = digest(checksums([*trained.values()], device))
    return Condition(weights, nonfinite_counts(trained), nonfinite_counts(untrained))


def restart_nonfinite(replica: Replica) -> None:
    """Restarts such elements of a stopped replica's state like those of a lost shard."""
    for parameter_set in replica.parameter_sets:
        arrays = parameter_set.engine.float_state()
        for name, count in nonfinite_counts(arrays).items():
            fresh = -0.0 if name == "second moment" else 0.0  # see lost_shard.hpp
            arrays[name].masked_fill_(~arrays[name].isfinite(), fresh)
            warnings.warn(
                f"scape: {count} values of this rank's {name} are not finite, and restart",
                stacklevel=2,
            )
