# SPDX-License-Identifier: Apache-2.0
"""How many replicas this process's limit on open files allows."""

from __future__ import annotations

import os
import resource
from contextlib import suppress

PLENTY = 256  # If the limit on open files allows this many replicas, it is treated as unlimited.
# File descriptors reserved for the listeners and event loops of the stores, the process groups and
# the Lighthouse's client.
OWN_FILES = 48


def room(groups: int, group_ranks: int, replica_ranks: int) -> tuple[int, str]:
    """Returns how many replicas the limit on open files allows, at most PLENTY, and an error
    message for the case that these are too few. It first increases the soft limit if needed.

    The optimizer uses `groups` process groups, each with `group_ranks` of every replica's
    `replica_ranks` ranks.
    """
    # During a regroup, the old and the new groups and stores are open at the same time. Probing a
    # replica takes one more socket.
    per_replica = 2 * (groups * group_ranks + replica_ranks) + 1
    used = len(os.listdir("/dev/fd")) + OWN_FILES
    wanted = used + PLENTY * per_replica
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    soft, hard = (wanted if x == resource.RLIM_INFINITY else min(x, wanted) for x in limits)
    if soft < hard:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, limits[1]))
            soft = hard
    return (soft - used) // per_replica, (
        f"scape: the limit on open files is {soft}, expected at least {used} and {per_replica} "
        "more for each replica; raise it with ulimit -n"
    )
