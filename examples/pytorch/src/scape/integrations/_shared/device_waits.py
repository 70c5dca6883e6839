# SPDX-License-Identifier: Apache-2.0
"""Warns of a framework's settings that synchronize the device, and so wait for a delayed step."""

from ... import _frameworks
from ...optimizer import SparseOptimizer

# Synchronizing the GPU only once in this many steps preserves most of the speedup from `delay`.
_HARMLESS_INTERVAL = 10


def is_frequent(interval: int | None) -> bool:
    """Whether a device sync every `interval` steps deserves a warning. None and 0 mean never."""
    return 0 < (interval or 0) < _HARMLESS_INTERVAL


def warn_of_device_wait(optimizer: SparseOptimizer, setting: str, remedy: str) -> None:
    """Warns that `setting` synchronizes the GPU and so defeats `delay`. The warning comes once per
    optimizer and setting, and only for an optimizer that has a delay and sends over NCCL.
    """
    if _frameworks.has_delay(optimizer) and _frameworks.replica_of(optimizer).replicas.nccl:
        _frameworks.warn(
            optimizer,
            f"{setting} synchronizes the whole GPU, which waits for the delayed step, so delay=1 "
            f"hides less of the network's time, or none; {remedy}",
        )
