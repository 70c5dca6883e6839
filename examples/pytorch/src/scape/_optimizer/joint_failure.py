# SPDX-License-Identifier: Apache-2.0
"""Makes the optimizers that `also_steps` links fail together, on all ranks of a replica."""

import weakref
from collections.abc import Sequence
from functools import partial

from .._comm.private_groups import close_together
from .training import Training


def fail_together(trainings: Sequence[Training], error: Exception | None, close: bool) -> None:
    """Marks all these optimizers as failed. Call it before stopping any of them, because one
    optimizer's worker may be waiting in another's process groups."""
    replicas = [each.replica for each in trainings]
    for replica in replicas:
        if not replica.interrupted:
            replica.note_failure(error, close)
    if len(replicas) > 1 and replicas[0].checks_waits:
        close_together([groups for replica in replicas for groups in replica.own_groups])


def _fail_living(
    trainings: Sequence[weakref.ref[Training]], error: Exception | None, close: bool
) -> None:
    fail_together([*filter(None, (each() for each in trainings))], error, close)


def join_failures(trainings: Sequence[Training], has_followers: bool) -> None:
    """Links the optimizers after a regroup, so that a failure of one fails all. `has_followers`
    says whether any pipeline stage uses `also_steps`."""
    first, *others = copies = [*filter(None, (each.replica.groups.parts for each in trainings))]
    if has_followers:
        first.linking = first.parts.linking([each.parts for each in others])
    for each in copies if others else ():
        each.on_failure = partial(_fail_living, [*map(weakref.ref, trainings)])
