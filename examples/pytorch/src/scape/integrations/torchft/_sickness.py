# SPDX-License-Identifier: Apache-2.0
"""Drops a replica, or stops the run, when the optimizer keeps finding Infs or NaNs."""

from collections.abc import Mapping, Sequence

from ... import _frameworks
from ..._frameworks import log
from ...optimizer import SparseOptimizer
from .replica import of_all_ranks


def why_dropped(optimizer: SparseOptimizer) -> str:
    """Returns the reason why this replica must leave the run, or "" if it may stay. Raises
    RuntimeError if the whole run must stop. Collective within the replica."""
    health = _frameworks.training_of(optimizer).health
    verdicts = of_all_ranks((health.hopeless, health.dropped))
    if hopeless := max(verdict[0] for verdict in verdicts):
        raise RuntimeError(f"scape: the run stops, since {hopeless}")
    if dropped := max(verdict[1] for verdict in verdicts):
        log.warning("scape: this replica has to leave: %s", dropped)
    return dropped


def log_notes(notes: Mapping[int, str], names: Sequence[str], width: int) -> None:
    """Logs the faults that a regroup found, with the name of each affected replica. `notes` maps
    ranks to their faults, and each replica has `width` consecutive ranks."""
    for name, note in sorted({(names[rank // width], note) for rank, note in notes.items()}):
        log.warning("scape: the replica %s %s", name, note)
