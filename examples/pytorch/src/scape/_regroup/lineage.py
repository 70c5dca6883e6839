# SPDX-License-Identifier: Apache-2.0
"""Ids that tell which training run an optimizer state belongs to, and which ranks produced it."""

from __future__ import annotations

import secrets
from typing import NamedTuple

from .._comm.communicator import digest


def random_id() -> int:
    """Returns a random nonzero 63-bit id, without advancing the script's random generators."""
    return secrets.randbits(63) | 1


def derived_id(*sources: object) -> int:
    """Hashes `sources` to a nonzero 63-bit id, so ranks with equal `sources` get the same id."""
    return int.from_bytes(digest(sources), "little") >> 1 | 1


class Lineage(NamedTuple):
    """The origin of an optimizer state. It is equal on all ranks of a process group.

    Attributes:
        run: the id of the training run. A fresh start or the load of a checkpoint begins a new run.
        generation: the number of regroups in this run.
        job: the id of the set of ranks that holds the state.
        began_at: the step at which the run began, or None once it has stepped and then regrouped. A
            state that is still at this step was only created or loaded, so it may join any run.
        training: an id that, unlike `run`, a checkpoint of regrouped ranks keeps.
    """

    run: int
    generation: int
    job: int
    began_at: int | None
    training: int

    @staticmethod
    def begin(job: int, step: int = 0) -> Lineage:
        return Lineage(derived_id("run", job), 0, job, step, job)

    def after_load(self, step: int, training: int | None) -> Lineage:
        loaded = Lineage.begin(derived_id("load", self.job), step)
        return loaded._replace(training=training or loaded.training)
