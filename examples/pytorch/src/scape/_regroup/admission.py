# SPDX-License-Identifier: Apache-2.0
"""The collectives through which ranks agree on who takes part in a regroup."""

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
    """Gathers `own` from all ranks of this replica. A rank's value may appear more than once.
    Collective on `within`, the process groups over which the model is split."""
    every = [own]
    for group in within:
        every = [value for values in objects_of(group, every) for value in values]
    return every


@contextmanager
def all_or_none(within: Groups, give_up: Callable[[], None]) -> Iterator[None]:
    """Makes a block fail on all ranks of the replica if it fails on one: all call `give_up` and
    raise. Collective within the replica.

    The block must not communicate on the groups in `within`, because a rank that has already failed
    would not take part.
    """
    try:
        yield
    except Exception:
        give_up()
        within_replica(within, own=False)
        raise
    if not all(within_replica(within, own=True)):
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
    """Exchanges the ranks' join requests, and returns the roster of admitted and refused ranks.

    Collective on `group` and within the replica. `facts` are the settings that all ranks must
    share. The request `own` carries only their hash; they are sent in full only to explain a
    mismatch.
    """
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
    # Refusing one rank refuses its whole replica, including the ranks that hold other experts.
    reasons = {replicas[rank]: refused[rank] for rank in sorted(refused)}
    whole = {rank: reasons[nonce] for rank, nonce in enumerate(replicas) if nonce in reasons}
    return Roster(every, {**whole, **refused})
