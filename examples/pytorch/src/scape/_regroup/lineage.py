# SPDX-License-Identifier: Apache-2.0
"""Tells which training a state belongs to, and which set of ranks has made it."""

from __future__ import annotations

import secrets
from typing import NamedTuple

from .._comm.communicator import digest


def random_id() -> int:
    """An id of 63 bits that is not 0. It leaves the script's generators alone."""
    return secrets.randbits(63) | 1


def derived_id(*sources: object) -> int:
    """Like random_id(), and the same on all ranks that have the same `sources`."""
    return int.from_bytes(digest(sources), "little") >> 1 | 1


class Lineage(NamedTuple):
    """Where a state comes from. All ranks of a process group have the same.

    Attributes:
        run: identifies the training, from a start or a load on.
        generation: counts its regroupings.
        job: identifies the set of ranks.
        began_at: the run's first step, until it has regrouped after one. A state that is still
            there has only been made or loaded, and may join any run.
    """

    run: int
    generation: int
    job: int
    began_at: int | None

    @staticmethod
    def begin(job: int, step: int = 0) -> Lineage:
        return Lineage(derived_id("run", job), 0, job, step)

    def after_load(self, step: int) -> Lineage:
        return Lineage.begin(derived_id("load", self.job), step)
