# SPDX-License-Identifier: Apache-2.0
"""How many replicas this process's limit on open files allows."""

from __future__ import annotations

import os
import resource
from contextlib import suppress

PLENTY = 256  # replicas
OWN_FILES = 48  # listeners and event loops of the stores, the groups and the Lighthouse's client


def room(groups: int, group_ranks: int, replica_ranks: int) -> tuple[int, str]:
    """Returns that number, up to PLENTY, and what to say if it is too low. Raises the soft limit
    as far as needed. Each of the optimizer's `groups` has `group_ranks` ranks of each replica."""
    # The old and the new groups and stores are open together, and a probe comes on top.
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
