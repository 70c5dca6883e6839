# SPDX-License-Identifier: Apache-2.0
"""How many replicas this process's limit on open files allows."""

from ..._frameworks import descriptors, guarded_store

PLENTY = 256  # If the limit on open files allows this many replicas, it is treated as unlimited.
# File descriptors reserved for the listeners and event loops of the stores, the process groups and
# the Lighthouse's client.
OWN_FILES = 80


def room(groups: int, group_ranks: int, replica_ranks: int) -> tuple[int, str]:
    """Returns how many replicas the limit on open files allows, at most PLENTY, and an error
    message for the case that these are too few. It first increases the soft limit if needed.

    The optimizer uses `groups` process groups, each with `group_ranks` of every replica's
    `replica_ranks` ranks.
    """
    # During a regroup, the old and the new groups and stores are open at the same time. Probing a
    # replica takes one more socket.
    store_files = guarded_store.FILES_PER_CLIENT * replica_ranks
    per_replica = 2 * (groups * group_ranks + store_files) + 1
    used = descriptors.in_use() + OWN_FILES
    soft = descriptors.raise_limit(used + PLENTY * per_replica)
    return (soft - used) // per_replica, (
        f"scape: the limit on open files is {soft}, expected at least {used} and {per_replica} "
        "more for each replica; raise it with ulimit -n"
    )
