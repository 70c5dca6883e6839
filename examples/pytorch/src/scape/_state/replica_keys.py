# SPDX-License-Identifier: Apache-2.0
"""Finds the saved ranks that had the same part of the model as this one.

Each rank's state has a key "<global rank>-replica-<i>-of-<n>-<part>", where <part> is a hash of the
names and shards of its parameters and of its position within the replica. All of this is encoded
in the key, because a checkpoint's load planner sees only keys. On a standalone group, job_rank()
replaces the global rank.
"""

import hashlib
import re
from collections.abc import Iterable
from typing import NamedTuple

from .._comm.lifeline import job_rank
from .._step.replica import Replica


class ReplicaKey(NamedTuple):
    rank: str
    number: int
    of: int
    part: str

    @property
    def key(self) -> str:
        return f"{self.rank}-replica-{self.number}-of-{self.of}-{self.part}"


def this_replica(replica: Replica) -> ReplicaKey:
    sets = replica.parameter_sets
    parameters = (p for each in sets for p in each.parameters if not p.is_stand_in)
    text = repr((sorted((p.name, p.describe()) for p in parameters), replica.parts.position()))
    part = hashlib.blake2b(text.encode(), digest_size=8).hexdigest()
    replicas = replica.replicas
    return ReplicaKey(str(job_rank(replicas.group)), replicas.rank, replicas.size, part)


def replicas_in(keys: Iterable[str]) -> list[ReplicaKey]:
    matches = (re.fullmatch(r"(\d+)-replica-(\d+)-of-(\d+)-(\w+)", key) for key in keys)
    return [ReplicaKey(m[1], int(m[2]), int(m[3]), m[4]) for m in matches if m]


def all_replicas(keys: Iterable[str], part: str) -> list[str]:
    """Returns the global ranks that saved model partition `part`, in replica order. The list is
    empty unless `keys` has each replica exactly once. Duplicates occur if pipeline stages look
    alike and no pipeline_group distinguishes them.
    """
    found = sorted((r for r in replicas_in(keys) if r.part == part), key=lambda r: r.number)
    complete = all((r.number, r.of) == (i, len(found)) for i, r in enumerate(found))
    return [r.rank for r in found] if complete else []


def ranks_to_load(keys: Iterable[str], own: ReplicaKey) -> list[str]:
    """Returns the saved ranks that this rank has to read: its counterpart, or all replicas of its
    model partition if the number of replicas has changed. Empty if `keys` do not identify them.
    """
    keys = list(keys)
    if own.key in keys:
        return [own.rank]
    ranks = all_replicas(keys, own.part)
    return [ranks[own.number]] if len(ranks) == own.of else ranks
