# SPDX-License-Identifier: Apache-2.0
"""Makes optimizers that share a step by `also_steps` fail as one, on all ranks of a replica."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from functools import partial

from .._comm.private_groups import close_together
from .training import Training


def fail_together(trainings: Sequence[Training], error: Exception | None, close: bool) -> None:
    """Call it before any of them stops: one's worker may be waiting in another's groups."""
    replicas = [each.replica for each in trainings]
    for replica in replicas:
        if not replica.interrupted:
            replica.note_failure(error, close)
    if len(replicas) > 1 and replicas[0].comm.checks_waits:
        close_together([groups for replica in replicas for groups in replica.own_groups])


def _fail_living(
    trainings: Sequence[weakref.ref[Training]], error: Exception | None, close: bool
) -> None:
    fail_together([*filter(None, (each() for each in trainings))], error, close)


def join_failures(trainings: Sequence[Training], has_followers: bool) -> None:
    """Call it after a regroup. `has_followers` is true if any pipeline stage has."""
    first, *others = copies = [*filter(None, (each.replica.groups.parts for each in trainings))]
    if has_followers:
        first.linking = first.parts.linking([each.parts for each in others])
    for each in copies if others else ():
        each.on_failure = partial(_fail_living, [*map(weakref.ref, trainings)])
