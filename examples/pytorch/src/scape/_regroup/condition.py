# SPDX-License-Identifier: Apache-2.0
"""Checks a rank's own tensors before a regroup: hashes the weights and finds Infs and NaNs."""

import warnings
from collections.abc import Mapping
from typing import NamedTuple

import torch

from .._comm.communicator import digest
from .._step.replica import Replica
from .._watch.audit import checksums
from .._watch.finite import nonfinite_counts


class Condition(NamedTuple):
    """The result of checking one optimizer's tensors on one rank.

    Attributes:
        weights: a hash of the trained weights.
        trained, untrained: map the name of each trained or untrained tensor that has Infs or NaNs
            to their number.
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
    """Resets the non-finite elements of a stopped replica's optimizer state, in the way that the
    state of a lost shard is reset, and warns about them."""
    for parameter_set in replica.parameter_sets:
        arrays = parameter_set.engine.float_state()
        for name, count in nonfinite_counts(arrays).items():
            # A second moment of -0.0 marks an element as restarted; see lost_shard.hpp.
            fresh = -0.0 if name == "second moment" else 0.0
            arrays[name].masked_fill_(~arrays[name].isfinite(), fresh)
            warnings.warn(
                f"scape: {count} values of this rank's {name} are not finite, and restart",
                stacklevel=2,
            )
