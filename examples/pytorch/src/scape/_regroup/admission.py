# SPDX-License-Identifier: Apache-2.0
"""The messages by which ranks agree on a change: between the replicas, and within each."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

import torch.distributed as dist

from .._comm.collectives import objects_of
from .._comm.communicator import PeerError
from .repair import endangered
from .roster import JoinRequest, Roster, reference, refusals

T = TypeVar("T")
Groups = Sequence[dist.ProcessGroup]


def within_replica(within: Groups, own: T) -> list[T]:
    """Collective on the model's groups. The `own` of all ranks of this replica, at least once."""
    every = [own]
    for group in within:
        every = [value for values in objects_of(group, every) for value in values]
    return every


@contextmanager
def all_or_none(within: Groups, give_up: Callable[[], None]) -> Iterator[None]:
    """Collective within the replica. If the block fails on one of its ranks, all call `give_up` and
    raise. The block must not use the model's groups, which the others may have left."""
    try:
        yield
    except Exception:
        give_up()
        within_replica(within, False)
        raise
    if not all(within_replica(within, True)):
        give_up()
        raise PeerError("scape: regroup has failed on another rank of this replica")


def _difference(own: Mapping[str, str], theirs: Mapping[str, str], rank: int) -> str:
    for what in {**own, **theirs}:
        if what not in theirs:
            return f"it has {what}, and rank {rank} has not"
        if what not in own:
            return f"it lacks {what}, which rank {rank} has"
        if own[what] != theirs[what]:
            return f"{what} is {own[what]}, which differs from {theirs[what]} on rank {rank}"
    return f"its parameters have another order than those of rank {rank}"


def admit(
    group: dist.ProcessGroup,
    within: Groups,
    own: JoinRequest,
    facts: Mapping[str, Any],
    give_up: Callable[[], None],
) -> Roster:
    """Collective on `group` and within the replica. `own` has the digest of `facts`, which travel
    only if they differ."""
    own = own.merged(within_replica(within, own))
    with all_or_none(within, give_up):
        every = objects_of(group, own)
        refused = refusals(every)
        if (model := reference(every, refused)) is not None:
            unlike = [r for r, each in enumerate(every) if each.facts != every[model].facts]
            if unlike := [rank for rank in unlike if rank not in refused]:
                is_asked = group.rank() in (model, *unlike)
                told = objects_of(group, {k: str(v) for k, v in facts.items() if is_asked})
                refused.update({r: _difference(told[r], told[model], model) for r in unlike})
        refused.update(endangered(Roster(every, refused)))
    replicas = [each.nonce for each in every]
    for their_replicas, their_refused in within_replica(within, (replicas, refused)):
        if their_replicas != replicas:
            give_up()
            raise ValueError(
                "scape: the ranks of this replica were given groups with different replicas, or "
                "with another order of them"
            )
        refused = {**their_refused, **refused}
    reasons = {replicas[rank]: refused[rank] for rank in sorted(refused)}  # for its other experts
    whole = {rank: reasons[nonce] for rank, nonce in enumerate(replicas) if nonce in reasons}
    return Roster(every, {**whole, **refused})
